//! The processes of one fleet: three real meta nodes, one real data node, and groups of hollow nodes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use ringkv_net::{Credential, Dialer};
use ringkv_pki::Member;
use ringkv_testbed::{Cluster, Port, Process};
use ringkv_wire::address::Address;
use ringkv_wire::ids::{Incarnation, NodeId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeProfile};

use super::FleetArgs;
use super::connection::Tls;
use super::data_node::Load;
use super::founding::{self, CREDENTIAL_FILE, META_NODES, TLS_DIR};
use super::hollow::{MAP_FILE, Progress, Spec};

/// The modelled user data for each founding store. It makes 1 PiB with 8,192 stores.
const DATA_BYTES_PER_STORE: u64 = 128 << 30;
/// A hollow store may have two connections with each real node, and some with clients.
const DESCRIPTORS_PER_STORE: u64 = 9;
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The part that a hollow node has in the run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Founder,
    /// The founder that is killed alone, and never returns. It is the last one, and the seed of the real nodes.
    Victim,
    Joiner,
}

/// The hollow nodes of one process. They share their zone and their part.
pub struct Group {
    pub part: Part,
    pub zone: String,
    pub spec: Spec,
    /// Dropping the process kills it.
    pub process: Option<Process>,
}

pub struct Fleet {
    pub args: FleetArgs,
    pub meta: Cluster,
    /// The real data node and its load, once the hollow nodes have founded the cluster.
    pub data: Option<Cluster>,
    pub load: Option<Load>,
    pub groups: Vec<Group>,
    pub credential: Option<Credential>,
    ports: Vec<Port>,
}

/// Returns the name of the zone `number`, from 1. The real node with that number is in it.
pub fn zone_name(number: u32) -> String {
    format!("zone{number}")
}

impl Fleet {
    /// Prepares a fleet in the new folder `dir`, and starts nothing.
    pub fn new(args: FleetArgs, dir: PathBuf) -> anyhow::Result<Fleet> {
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let ports = Port::reserve_block(args.nodes + args.joins())?;
        let credential = args.tls.then(|| founding::create_secrets(&dir)).transpose()?;
        let mut meta = Cluster::new(args.program("kvnode")?, dir.clone(), META_NODES)?;
        meta.options.ignores_terminal = true;
        meta.set_config("[store]\ndisk_reserve_mib = 256\n")?;
        meta.set_flag("--memory", "2GiB");
        meta.set_flag("--seeds", ports[usize::from(args.nodes) - 1].address().to_string());
        if args.tls {
            meta.set_flag("--tls-dir", dir.join(TLS_DIR));
        }
        Ok(Fleet { args, meta, data: None, load: None, groups: Vec::new(), credential, ports })
    }

    pub fn data_bytes(&self) -> u64 {
        DATA_BYTES_PER_STORE * u64::from(self.args.nodes) * u64::from(self.args.stores)
    }

    /// Starts the real nodes and their seed, which has the first map. Returns that map.
    pub async fn found(&mut self) -> anyhow::Result<Arc<ClusterMap>> {
        let hollow = (0..self.ports.len()).map(|at| self.profile(at)).collect::<anyhow::Result<Vec<_>>>()?;
        let (founders, joiners) = hollow.split_at(self.args.nodes.into());
        let (staying, victim) = founders.split_at(founders.len() - 1);
        self.add_groups(Part::Founder, staying)?;
        self.add_groups(Part::Victim, victim)?;
        self.add_groups(Part::Joiner, joiners)?;

        self.start_real_nodes()?;
        let tls = self.args.tls.then(|| Tls::load(&self.meta.dir().join(TLS_DIR))).transpose()?;
        let joins = founding::await_meta_nodes(self.ports[staying.len()].address(), tls.as_ref());
        let real = tokio::time::timeout(START_TIMEOUT, joins).await;
        self.meta.check_running()?;
        let real = real.context("the real nodes have not asked to join")??;
        let map = Arc::new(founding::first_map(self.meta.dir(), &real, founders, self.credential.as_ref())?);
        let mut message = Vec::new();
        MetaMessage::Map(map.clone()).encode(&mut message);
        fs::write(self.meta.dir().join(MAP_FILE), message)?;
        self.start_groups(|group| group.part == Part::Victim)?;
        Ok(map)
    }

    /// Returns the profile of the hollow node on the port with the index `at`, and saves its key.
    fn profile(&self, at: usize) -> anyhow::Result<NodeProfile> {
        let number = u32::from(META_NODES) + 1 + at as u32;
        let mut profile = NodeInfo::new(NodeId(number), self.ports[at].address().into(), self.args.stores).profile();
        profile.name = format!("hollow{number}");
        profile.rack = zone_name(at as u32 % u32::from(self.args.zones) + 1);
        profile.incarnation = Incarnation(rand::random());
        if self.args.tls {
            let dir = self.meta.dir().join(&profile.name);
            let member = Member::new(true)?;
            fs::create_dir(&dir)?;
            member.save(&dir, profile.incarnation)?;
            profile.key = Some(member.key());
        }
        Ok(profile)
    }

    /// Divides `nodes` among processes, by their zones and by the limit on open files.
    fn add_groups(&mut self, part: Part, nodes: &[NodeProfile]) -> anyhow::Result<()> {
        let limit = ringkv_process::raise_open_files_limit();
        let nodes_max = limit / (DESCRIPTORS_PER_STORE * u64::from(self.args.stores + 1));
        let stores = self.ports.len() as u64 * u64::from(self.args.stores);
        ensure!(
            nodes_max > 0 && limit > stores,
            "{limit} open files are too few; raise `ulimit -Hn`, or lower --nodes"
        );
        for zone in (1..=u32::from(self.args.zones)).map(zone_name) {
            let of_zone = Vec::from_iter(nodes.iter().filter(|node| node.rack == zone).cloned());
            for nodes in of_zone.chunks(nodes_max as usize) {
                let spec = Spec {
                    dir: self.meta.dir().to_owned(),
                    name: format!("{zone}-group{}", self.groups.len()),
                    nodes: nodes.to_vec(),
                    data_bytes: self.data_bytes(),
                    boot: 0,
                };
                self.groups.push(Group { part, zone: zone.clone(), spec, process: None });
            }
        }
        Ok(())
    }

    /// Starts the real nodes that are stopped.
    pub fn start_real_nodes(&mut self) -> anyhow::Result<()> {
        for data in self.data.iter_mut().filter(|data| data.running().count() == 0) {
            data.start(1)?;
        }
        for number in 1..=u32::from(META_NODES) {
            if self.meta.node(number).pid().is_none() {
                self.meta.start_with(number, &["--meta-only", "--rack", &zone_name(number)])?;
            }
        }
        Ok(())
    }

    /// Starts the stopped groups for which `is_wanted` holds.
    pub fn start_groups(&mut self, is_wanted: impl Fn(&Group) -> bool) -> anyhow::Result<()> {
        for group in self.groups.iter_mut().filter(|group| group.process.is_none() && is_wanted(group)) {
            let spec = &mut group.spec;
            spec.boot += 1;
            fs::write(spec.path("spec"), serde_json::to_vec(spec)?)?;
            fs::write(spec.path("progress"), serde_json::to_vec(&Progress::default())?)?;
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("hollow").arg(spec.path("spec"));
            group.process = Some(Process::spawn_with(command, &spec.path("log"), self.meta.options)?);
        }
        Ok(())
    }

    /// Returns the progress of each running group. Fails if any process has exited by itself.
    pub fn progress(&mut self) -> anyhow::Result<Vec<Progress>> {
        self.meta.check_running()?;
        self.data.iter_mut().try_for_each(Cluster::check_running)?;
        let mut all = Vec::new();
        for group in &mut self.groups {
            let Some(process) = &mut group.process else { continue };
            process.check_running()?;
            all.push(serde_json::from_slice(&fs::read(group.spec.path("progress"))?)?);
        }
        Ok(all)
    }

    /// Returns the number of hollow stores that run.
    pub fn running_stores(&self) -> usize {
        let running = self.groups.iter().filter(|group| group.process.is_some());
        running.map(|group| group.spec.nodes.len() * usize::from(self.args.stores)).sum()
    }

    /// Returns the number of real and hollow nodes that were killed, and have not returned.
    pub fn killed_nodes(&self) -> usize {
        let killed = self.groups.iter().filter(|group| group.spec.boot > 0 && group.process.is_none());
        let hollow: usize = killed.map(|group| group.spec.nodes.len()).sum();
        hollow + usize::from(META_NODES) - self.meta.running().count()
    }

    pub fn seeds(&self) -> Vec<Address> {
        self.meta.running().map(|node| node.address.into()).collect()
    }

    /// Returns the value of `--seeds`.
    pub fn seed_list(&self) -> String {
        Vec::from_iter(self.seeds().iter().map(Address::to_string)).join(",")
    }

    /// Returns the administrator's dialer.
    pub fn dialer(&self) -> Dialer {
        ringkv_admin::Admin::builder().credential(self.credential.clone()).dialer()
    }

    /// Returns the flags with which kvctl reaches the cluster.
    pub fn kvctl_flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--seeds={}", self.seed_list())];
        let file = self.meta.dir().join(CREDENTIAL_FILE);
        flags.extend(self.args.tls.then(|| format!("--credential-file={}", file.display())));
        flags
    }
}

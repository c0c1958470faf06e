//! Provokes each finding from edited facts. The tests of kvctl provoke them in real environments.

use ringkv_wire::msg::admin::{MoveReport, PlanReport};
use ringkv_wire::store_status::host::Node;
use ringkv_wire::store_status::{GossipMember, GossipState, Role};

use super::finding::Check::{self, *};
use super::finding::Severity::{Error, Note, Warning};
use super::*;
use crate::NoStatus;
use crate::scene::{GIB, MIB, Scene, laptop};

fn node(facts: &mut Facts) -> &mut Node {
    facts.node.as_mut().unwrap()
}

fn kinds(findings: &Findings) -> Vec<(Check, Severity)> {
    findings.all.iter().map(|finding| (finding.check, finding.severity)).collect()
}

#[test]
fn each_bad_fact_yields_exactly_its_finding() {
    type Edit = fn(&mut Facts);
    let cases: [(Check, Severity, Edit); 30] = [
        (Kernel, Warning, |f| f.kernel = Some("5.15.0-91-generic".to_owned())),
        (IoUring, Warning, |f| f.io_uring_error = Some("Operation not permitted".to_owned())),
        (IoUring, Warning, |f| node(f).fallback_reason = Some("Cannot allocate memory".to_owned())),
        (IoUring, Note, |f| (node(f).io_backend, f.limits.locked_bytes) = ("epoll".to_owned(), Some(0))),
        (OpenFiles, Warning, |f| f.limits.open_files = Some(4_096)),
        (OpenFiles, Warning, |f| f.limits.open_files_used = Some(500_000)),
        (LockedMemory, Warning, |f| f.limits.locked_bytes = Some(64 << 10)),
        (SizeLimits, Error, |f| f.limits.file_bytes = Some(MIB)),
        (SizeLimits, Warning, |f| f.limits.file_bytes = Some(GIB)),
        (SizeLimits, Warning, |f| f.limits.address_space_bytes = Some(4 * GIB)),
        (Check::Memory, Error, |f| (f.node, f.memory.cgroup_limit_bytes) = (None, Some(128 * MIB))),
        (Check::Memory, Warning, |f| f.memory.cgroup_limit_bytes = Some(GIB)),
        (Check::Memory, Warning, |f| f.memory.spare_bytes = Some(-1)),
        (Check::Memory, Warning, |f| f.memory.swapped_bytes = Some(GIB)),
        (Cpu, Warning, |f| f.cpus = Some(2)),
        (DataDir, Error, |f| (f.disk.error, f.disk.direct_io) = (Some("Permission denied".to_owned()), false)),
        (DiskSpace, Error, |f| f.disk.free_bytes = Some(100 * MIB)),
        (DiskSpace, Warning, |f| f.disk.free_bytes = Some(2 * GIB)),
        (DiskSpace, Warning, |f| f.disk.free_inodes = Some(10)),
        (FileSystem, Warning, |f| f.disk.file_system = Some("tmpfs".to_owned())),
        (FileSystem, Warning, |f| f.disk.file_system = Some("nfs".to_owned())),
        (FileSystem, Note, |f| f.disk.file_system = Some("overlay".to_owned())),
        (FileSystem, Note, |f| f.disk.file_system = Some("btrfs".to_owned())),
        (FileSystem, Warning, |f| f.disk.file_system = Some("zfs".to_owned())),
        (DirectIo, Warning, |f| f.disk.direct_io = false),
        (Fsync, Note, |f| f.disk.fsync_us = Some(15_000)),
        (Fsync, Warning, |f| f.disk.fsync_us = Some(80_000)),
        (Check::Clock, Warning, |f| f.clock.wall_ms = 86_400_000),
        (Check::Clock, Warning, |f| f.clock.source = Some("hpet".to_owned())),
        (Check::Clock, Note, |f| f.clock.is_synchronized = Some(false)),
    ];
    for (number, (check, severity, edit)) in cases.into_iter().enumerate() {
        let mut subject = Subject::this_machine(laptop());
        let mut findings = Findings::default();
        machine::check(&subject, &mut findings);
        assert_eq!(kinds(&findings), []);
        edit(&mut subject.facts);
        machine::check(&subject, &mut findings);
        assert_eq!(kinds(&findings), [(check, severity)], "case {number}");
    }
}

/// Checks a scene whose nodes have the facts of a laptop, after `edit` has changed those of each node.
fn examine(scene: &Scene, plan: &PlanReport, edit: impl Fn(u32, &mut Facts)) -> Report {
    let mut survey = scene.survey();
    for report in survey.replies.values_mut().flatten() {
        report.host.iter_mut().for_each(|facts| edit(report.node.0, facts));
    }
    let subjects = cluster::subjects(&survey);
    let mut findings = Findings::default();
    cluster::check(&survey, &subjects, &mut findings);
    balance::check(&survey, Some(plan), &subjects, &mut findings);
    subjects.iter().for_each(|subject| machine::check(subject, &mut findings));
    Report { subjects, findings, is_unreachable: false }
}

fn at_rest() -> PlanReport {
    PlanReport { epoch: 1, ..PlanReport::default() }
}

fn own_machine(id: u32, facts: &mut Facts) {
    facts.boot_id = Some(id.to_string());
}

fn found(scene: &Scene) -> Vec<(Check, Severity)> {
    kinds(&examine(scene, &at_rest(), own_machine).findings)
}

#[test]
fn healthy_clusters_get_no_alarm() {
    for (nodes, replicas, shard_bits) in [(3, 3, 0), (3, 3, 4), (4, 3, 4), (7, 5, 6), (30, 3, 4)] {
        assert_eq!(found(&Scene::new(nodes, replicas, shard_bits)), []);
    }
    let many_cores = examine(&Scene::new(3, 3, 4), &at_rest(), |id, facts| {
        own_machine(id, facts);
        (facts.cpus, node(facts).cores, facts.limits.locked_bytes) = (Some(64), 64, Some(8 * MIB));
    });
    assert_eq!(kinds(&many_cores.findings), []);
    // Three nodes of many cores exceed the default limit on locked memory together.
    let report = examine(&Scene::new(3, 3, 4), &at_rest(), |_, facts| {
        facts.clock.is_synchronized = Some(false);
        node(facts).fallback_reason = Some("a core cannot start on io_uring".to_owned());
    });
    assert_eq!(kinds(&report.findings), [(IoUring, Note)]);
}

#[test]
fn other_releases_protocols_and_builds_are_reported() {
    let mut scene = Scene::new(3, 3, 0);
    let release = |nodes| {
        let edit = |id, facts: &mut Facts| node(facts).release += if id <= nodes { "-rc1" } else { "" };
        kinds(&examine(&scene, &at_rest(), edit).findings)
    };
    assert_eq!([release(1), release(3)], [[(Versions, Warning)], [(Versions, Note)]]);
    scene.store(1).host = None;
    assert_eq!(found(&scene), [(Versions, Warning)]);
    scene.replies.insert(scene.id(1), parse_status("{}"));
    assert_eq!(found(&scene), [(Health, Warning), (Versions, Warning)]);
    let refusal = ringkv_wire::hello::HandshakeStatus::UnsupportedVersion.to_string();
    scene.replies.insert(scene.id(1), Err(NoStatus::NoAnswer(refusal)));
    assert_eq!(found(&scene), [(Versions, Error), (Health, Warning)]);
}

#[test]
fn blocked_gossip_silent_nodes_and_lost_shards_are_reported() {
    let mut scene = Scene::new(3, 3, 0);
    let node = scene.id(2).node;
    let address = "db:1".parse().unwrap();
    let seen = GossipMember { node, address, state: GossipState::Down, boot: 1, failed_stores: Vec::new(), phi: None };
    scene.store(0).gossip.get_or_insert_default().nodes.push(seen);
    assert_eq!(found(&scene), [(Reachability, Warning)]);
    scene.kill(scene.id(2));
    assert_eq!(found(&scene), [(Reachability, Warning), (Health, Warning)]);
    scene.kill(scene.id(1));
    assert_eq!(found(&scene), [(Health, Error), (Health, Error), (Reachability, Warning)]);
}

#[test]
fn the_fsync_time_of_a_node_is_the_median_of_its_wal() {
    for (counts, expected) in [([9, 0, 8], vec![]), ([0, 0, 3], vec![]), ([4, 1, 8], vec![(Fsync, Warning)])] {
        let mut scene = Scene::new(3, 3, 0);
        let latency = &mut scene.store(0).latency;
        latency.bounds_us = vec![1_000, 100_000];
        latency.wal_fsync.counts = counts.to_vec();
        assert_eq!(found(&scene), expected);
    }
}

#[test]
fn only_a_skew_that_the_round_trips_cannot_explain_is_reported() {
    const NOW: u64 = 1_800_000_000_000;
    // Each reading is the remote time, counted from the request, and the round trip.
    let check = |readings: &[(i64, u64)]| {
        let offset = |&(ahead, trip): &(i64, u64)| Offset::new(NOW, NOW.saturating_add_signed(ahead), NOW + trip);
        let mut findings = Findings::default();
        clocks::check(&(1..).map(NodeId).zip(readings.iter().filter_map(offset)).collect(), &mut findings);
        Vec::from_iter(findings.all.iter().map(|finding| (finding.severity, finding.evidence[0].on.join(" "))))
    };
    assert_eq!(check(&[(0, 1), (4_000, 4_000), (0, 4_000)]), []);
    assert_eq!(check(&[(0, 1), (4_000, 3_000), (1, 2)]), [(Warning, "n2".to_owned())]);
    assert_eq!(check(&[(-60_000, 1), (0, 1)]), [(Error, "n1".to_owned())]);
    assert_eq!(check(&[(0, 1), (i64::MAX, 1)]), [(Error, "n2".to_owned())]);
    assert_eq!(check(&[(90_000, 1); 3]), [(Warning, "this machine".to_owned())]);
    assert_eq!(Offset::new(NOW, NOW, NOW - 1), None);
}

#[test]
fn pending_and_blocked_moves_are_reported() {
    let scene = Scene::new(3, 3, 0);
    let shard = scene.map.shards[0].id;
    let from = Some(scene.id(0));
    let to = Some(scene.id(1));
    let reason = "balance".into();
    let step = MoveReport { shard, from, to, reason, bytes: 0, copied_bytes: 0 };
    let moving = PlanReport { pending: vec![step], ..at_rest() };
    let paused = PlanReport { paused: true, ..moving.clone() };
    let blocked = PlanReport { obstacles: vec!["no spare node".to_owned()], ..at_rest() };
    for (plan, severity) in [(moving, Note), (paused, Warning), (blocked, Warning)] {
        assert_eq!(kinds(&examine(&scene, &plan, own_machine).findings), [(Replicas, severity)]);
    }
}

#[test]
fn a_node_that_leads_everything_is_reported() {
    let mut scene = Scene::new(3, 3, 4);
    let leader = scene.replica(0).clone();
    let views = scene.replica(0).followers.clone();
    for at in 0..3 {
        for replica in &mut scene.store(at).shards {
            replica.role = if at == 0 { Role::Leader } else { Role::Follower };
            replica.leader = leader.leader;
            replica.followers = views.clone();
        }
    }
    assert_eq!(found(&scene), [(Leaders, Warning)]);
}

#[test]
fn a_large_shard_and_a_large_node_are_reported() {
    let mut scene = Scene::new(3, 3, 2);
    (0..3).for_each(|at| scene.store(at).shards.iter_mut().for_each(|replica| replica.table_bytes = GIB + at as u64));
    assert_eq!(found(&scene), []);
    for (nodes, place) in [(1, scene.id(0).node.to_string()), (3, "s1.0".to_owned())] {
        (0..nodes).for_each(|at| scene.replica(at).table_bytes = 9 * GIB);
        let findings = examine(&scene, &at_rest(), own_machine).findings;
        assert_eq!((kinds(&findings), &findings.all[0].evidence[0].on), (vec![(Bytes, Warning)], &vec![place]));
    }
}

#[test]
fn racks_and_machines_that_hold_a_majority_are_reported() {
    let problems = |racks: [&str; 3], weight| {
        let mut scene = Scene::new(3, 3, 0);
        scene.map.nodes.iter_mut().zip(racks).for_each(|(node, rack)| node.rack = rack.to_owned());
        scene.map.nodes[0].weight = weight;
        let findings = examine(&scene, &at_rest(), own_machine).findings.all;
        findings.into_iter().filter(|f| f.check == Racks).map(|finding| finding.problem).collect::<String>()
    };
    assert_eq!([problems(["a", "b", "c"], 200), problems(["a", "a", "a"], 100)], ["", ""]);
    assert!(problems(["a", "a", "b"], 100).contains("majority with a single rack"));
    assert!(problems(["a", "b", ""], 100).contains("Only some nodes"));
    assert!(problems(["a", "b", "c"], 300).contains("differ in capacity"));
    let report = examine(&Scene::new(3, 3, 0), &at_rest(), |id, facts| own_machine(id.min(2), facts));
    assert_eq!(kinds(&report.findings), [(Racks, Warning)]);
    assert_eq!(report.findings.all[0].evidence[0].on, ["n2", "n3"]);
}

#[test]
fn too_few_and_too_many_shards_are_reported() {
    let check = |scene: &Scene| {
        let mut findings = Findings::default();
        shards::check(&scene.map, findings.of(Shards));
        kinds(&findings)
    };
    assert_eq!(check(&Scene::new(6, 3, 1)), []);
    assert_eq!(check(&Scene::new(7, 3, 1)), [(Shards, Note)]);
    assert_eq!(check(&Scene::eventual(7)), [(Shards, Warning)]);
    let mut scene = Scene::new(3, 3, 6);
    assert_eq!(check(&scene), []);
    scene.start_split(scene.map.shards[0].id);
    assert_eq!(check(&scene), [(Shards, Warning)]);
}

#[test]
fn lack_of_space_for_a_rebuild_is_reported_beforehand() {
    for (nodes, spare_bytes, is_short) in [(4, MIB, true), (4, GIB, false), (3, MIB, false)] {
        let mut scene = Scene::new(nodes, 3, 4);
        for status in scene.replies.values_mut().flatten() {
            status.spare_bytes = Some(spare_bytes);
            status.shards.iter_mut().for_each(|shard| shard.table_bytes = MIB);
        }
        assert_eq!(found(&scene).contains(&(DiskSpace, Warning)), is_short);
    }
}

#[test]
fn age_of_the_backup_follows_the_steady_clocks() {
    const HOUR_MS: u64 = 3_600_000;
    for (hours, step_hours, expected) in
        [(None, 0, Some(Note)), (Some(30), 0, None), (Some(40), 0, Some(Warning)), (Some(40), 10, None)]
    {
        let mut survey = Scene::new(3, 3, 0).survey();
        let mut findings = Findings::default();
        survey.map.last_backup_ms = hours.map(|hours: u64| laptop().clock.wall_ms - hours * HOUR_MS);
        survey.replies.values_mut().flatten().for_each(|status| status.clock_step_ms = step_hours * HOUR_MS as i64);
        backup::check(&survey, findings.of(Backup));
        assert_eq!(findings.worst(), expected, "{hours:?}");
    }
}

#[test]
fn many_sorted_runs_with_debt_are_reported() {
    let findings = |(runs, debt_bytes)| {
        let mut scene = Scene::new(3, 3, 0);
        scene.store(0).engine.extend([("runs_max".to_owned(), runs), ("debt_bytes".to_owned(), debt_bytes)]);
        kinds(&examine(&scene, &at_rest(), own_machine).findings)
    };
    assert_eq!([(32, GIB), (33, 0), (33, GIB)].map(findings), [vec![], vec![], vec![(Check::Compaction, Warning)]]);
}

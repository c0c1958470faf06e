//! Failover with hinted handoff: moves the keys of a server that is gone, and hands them back when it returns.
//!
//! The keys of a *home* server go to the first server on the ring that its [`ledger`](super::ledger)'s record does not
//! list, their *stand-in*. The list only grows during an outage, so no key returns to an older copy. Servers before
//! the home server in the list have never stood in. Any other may have writes that the home server has missed.

use super::dial::ServerError;
use super::health::Probe;
use super::ledger::Ledger;
use super::link::Link;
use super::{Router, Upstream};
use crate::limits::PROBE_INTERVAL;
use futures_util::future::{join_all, try_join_all};
use std::rc::Rc;

/// Where the commands on a home server's keys go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    Home,
    StandIns,
    /// The commands fail.
    Nowhere,
}

/// Returns the position of `server` in the record `skipped`.
pub(super) fn position(skipped: &str, server: &str) -> Option<usize> {
    skipped.split_terminator(',').position(|name| name == server)
}

impl Router {
    /// Probes `home` forever, aborts its links while it is down, and places its keys.
    ///
    /// If a link fails while the server is up, or another server has its record, the next probe starts at once.
    pub(super) async fn monitor(self: Rc<Router>, home: Rc<Upstream>) {
        let mut probe = Probe::default();
        let homes = Vec::from_iter(self.stand_ins(&home).map(|other| other.server.name.clone()));
        loop {
            let result = probe.check(&home.server, &homes).await;
            for (other, has_record) in self.stand_ins(&home).zip(result.iter().flatten()) {
                if *has_record && !other.is_recorded.replace(true) {
                    other.wake.notify_one();
                }
            }
            let answered = result.is_ok();
            home.record_probe(result.map(drop));
            if answered {
                home.links.iter().for_each(Link::check_stalled);
            } else if !home.health.get().up {
                home.links.iter().for_each(|link| link.abort(&home.last_error.borrow()));
            }
            if !home.health.get().up && home.placement.get() == Placement::Home {
                self.place(&home, Placement::Nowhere);
            }
            if home.placement.get() != Placement::Home || (answered && home.is_recorded.get()) {
                let obstacle = self.reconcile(&home).await.err().map(|text| format!("; {text}")).unwrap_or_default();
                if home.obstacle.replace(obstacle.clone()) != obstacle && !obstacle.is_empty() {
                    tracing::warn!("{}", home.down_text());
                }
            }
            tokio::select! {
                () = tokio::time::sleep(PROBE_INTERVAL) => {}
                () = home.wake.notified(), if home.placement.get() == Placement::Home => {}
            }
        }
    }

    fn stand_ins(&self, home: &Upstream) -> impl Iterator<Item = &Rc<Upstream>> {
        self.servers.iter().filter(move |other| self.moves_keys && other.server.name != home.server.name)
    }

    fn place(&self, home: &Upstream, placement: Placement) {
        match (home.placement.replace(placement) != placement).then_some(placement) {
            Some(Placement::Home) => tracing::info!("server {} is up and receives its keys", home.server.name),
            Some(Placement::StandIns) => tracing::warn!("the keys of server {} move to others", home.server.name),
            _ => {}
        }
        home.up.set(i64::from(placement == Placement::Home));
        self.has_moved_keys.set(self.servers.iter().any(|server| server.placement.get() == Placement::StandIns));
    }

    /// Reads the ledgers of `home`, and then moves its keys or hands them back. The error says what prevents that.
    async fn reconcile(&self, home: &Upstream) -> Result<(), String> {
        let name = &home.server.name;
        let reachable = self.stand_ins(home).filter(|other| !other.health.get().is_down());
        let opened = join_all(reachable.map(|other| Ledger::open(&other.server, &home.server))).await;
        let cause = opened.iter().find_map(|result| Some(format!(": {}", result.as_ref().err()?))).unwrap_or_default();
        let ledgers = Vec::from_iter(opened.into_iter().flatten());

        // All proxies adopt the longest record.
        let records = ledgers.iter().filter_map(|ledger| ledger.record.clone()).chain([home.skipped.take()]);
        let skipped = records.max_by_key(|record| (record.len(), record.clone())).unwrap_or_default();
        home.skipped.replace(skipped.clone());
        let names = self.stand_ins(home).map(|other| other.server.name.as_str());
        let silent = Vec::from_iter(names.filter(|other| ledgers.iter().all(|ledger| ledger.stand_in.name != *other)));
        let may_have_writes = |other: &str| {
            position(&skipped, name).is_some_and(|own| position(&skipped, other).is_none_or(|at| at > own))
        };
        match silent.iter().find(|other| may_have_writes(other)) {
            _ if home.health.get().denied => {
                self.place(home, Placement::Nowhere);
                Ok(())
            }
            _ if !home.health.get().up => {
                let is_stuck = self.move_keys(home, ledgers, &silent).await?;
                if is_stuck && !cause.is_empty() { Err(format!("no server can take its keys{cause}")) } else { Ok(()) }
            }
            Some(awaited) => {
                self.move_keys(home, ledgers, &silent).await?;
                Err(format!("it waits for server {awaited}, which may have newer values{cause}; start that server"))
            }
            None => self.hand_back(home, ledgers).await.map_err(|error| format!("its keys cannot return: {error}")),
        }
    }

    /// Announces or extends the outage of `home`. `silent` has the servers without an open ledger. Returns whether the
    /// keys should have moved, and have not.
    async fn move_keys(&self, home: &Upstream, ledgers: Vec<Ledger<'_>>, silent: &[&str]) -> Result<bool, String> {
        let is_fenced = ledgers.iter().any(|ledger| ledger.is_fenced);
        let is_gone = home.health.get().gone;
        if is_fenced {
            home.skipped.take();
            self.place(home, Placement::Nowhere);
        }
        let mut skipped = home.skipped.borrow().clone();
        if !skipped.is_empty() {
            for other in self.stand_ins(home).filter(|other| other.health.get().gone) {
                if position(&skipped, &other.server.name).is_none() {
                    skipped += &format!("{},", other.server.name);
                }
            }
        } else if is_gone && !is_fenced {
            skipped = silent.iter().chain([&home.server.name.as_str()]).map(|name| format!("{name},")).collect();
        }
        let unlisted = ledgers.into_iter().filter(|ledger| position(&skipped, &ledger.stand_in.name).is_none());
        let write = async |mut ledger: Ledger<'_>| match ledger.record.as_ref() == Some(&skipped) {
            true => Ok(()),
            false => ledger.write_record(&skipped).await,
        };
        let results = join_all(unlisted.map(write)).await;
        // Keys move only once a server has the record, from which other proxies learn of it.
        if results.iter().any(Result::is_ok) {
            home.skipped.replace(skipped);
        }
        let has_moved = !home.skipped.borrow().is_empty();
        self.place(home, if has_moved { Placement::StandIns } else { Placement::Nowhere });
        match results.into_iter().find_map(Result::err) {
            Some(error) => Err(format!("a server cannot take its keys: {error}")),
            None if is_fenced => Err("its keys stay, because this or another proxy has just reached it".into()),
            None => Ok(is_gone && !has_moved),
        }
    }

    /// Gives `home` the writes that it has missed, and then its keys.
    async fn hand_back(&self, home: &Upstream, mut ledgers: Vec<Ledger<'_>>) -> Result<(), ServerError> {
        let skipped = home.skipped.borrow().clone();
        self.place(home, if skipped.is_empty() { Placement::Home } else { Placement::Nowhere });
        ledgers.retain(|ledger| ledger.record.is_some());
        // A later stand-in has the newer values, so it overwrites those of an earlier one.
        ledgers.sort_by_key(|ledger| position(&skipped, &ledger.stand_in.name).unwrap_or(usize::MAX));
        try_join_all(ledgers.iter_mut().map(Ledger::fence)).await?;
        for ledger in &mut ledgers {
            ledger.hand_back().await?;
        }
        try_join_all(ledgers.iter_mut().map(Ledger::close)).await?;
        home.skipped.take();
        home.is_recorded.set(false);
        self.place(home, Placement::Home);
        Ok(())
    }
}

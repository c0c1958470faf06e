//! Flaws in the cluster map, in moves and in resets.

use crate::canaries::wal_editor::{self, SHARD_STATE};
use kvsim::world::flaw::{Flaw, FlawFactory, NoFlaw, StoreContext};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::snapshot::{SnapshotBody, SnapshotMessage};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Imitates a store that does not persist new maps: each start finds the map files of the start before.
pub fn restores_old_map_files() -> FlawFactory {
    let saved = RefCell::new(BTreeMap::new());
    Box::new(move |ctx| {
        for path in [0, 1].map(|copy| format!("{}.map.{copy}", ctx.config.dir)) {
            let Some(bytes) = ctx.host.fault_disk().peek(&path) else { continue };
            if let Some(old) = saved.borrow_mut().insert((ctx.config.id, path.clone()), bytes) {
                ctx.host.fault_disk().poke(&path, 0, &old);
            }
        }
        Rc::new(NoFlaw)
    })
}

/// Changes a setting in each map that the store passes on.
pub struct AltersMaps;

impl Flaw for AltersMaps {
    fn on_meta_send(&self, _: StoreId, message: &mut MetaMessage) {
        if let MetaMessage::Map(map) = message {
            Arc::make_mut(map).settings.replace_after_ms += 1;
        }
    }
}

/// Reports each move as settled as soon as the store has seen it.
pub struct SettlesEarly(pub StoreContext);

impl Flaw for SettlesEarly {
    fn on_meta_send(&self, _: StoreId, message: &mut MetaMessage) {
        let MetaMessage::Report(report) = message else { return };
        // The controller ignores a revision that is not the shard's current one.
        let shards = self.0.config.map.shards.iter().filter(|_| report.epoch > 1);
        report.settled.extend(shards.map(|shard| (shard.id, report.epoch)));
    }
}

/// Never reports a shard as settled.
pub struct NeverSettles;

impl Flaw for NeverSettles {
    fn on_meta_send(&self, _: StoreId, message: &mut MetaMessage) {
        if let MetaMessage::Report(report) = message {
            report.settled.clear();
        }
    }
}

/// Offset of the configuration's index in a shard state record (`storage/FORMAT.md` §1).
const CONFIG_INDEX_OFFSET: usize = 72;

/// Imitates a recovery that prefers the configuration in the WAL's shard state to the later ones.
pub fn prefer_first_config(ctx: &StoreContext) {
    wal_editor::edit(ctx, |batches| {
        let records = batches.iter_mut().flat_map(|batch| &mut batch.records);
        records
            .filter(|record| record.kind == SHARD_STATE)
            .for_each(|record| record.put_u64(CONFIG_INDEX_OFFSET, 1 << 40));
    });
}

/// Offers each snapshot with the configuration of an earlier revision.
pub struct OffersOldConfig;

impl Flaw for OffersOldConfig {
    fn on_snapshot_send(&self, message: &mut SnapshotMessage) {
        if let SnapshotBody::Offer { config, .. } = &mut message.body {
            config.revision = 0;
        }
    }
}

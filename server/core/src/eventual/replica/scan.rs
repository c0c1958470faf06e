//! Serves a client's scan of this one replica, page by page. The client merges the pages of R owners.

use super::Replica;
use crate::eventual::step::{Action, Answer, Rows, Scan, ScanPurpose, Step};
use crate::share::Shares;
use bytes::Bytes;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::page::{ObjectPage, PageRequest};
use ringkv_wire::eventual::request::OpResult;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::topology::{ReplicaRole, ShardState};
use ringkv_wire::status::Status;

/// Maximum number of pages that a replica reads for clients at a time.
const PAGES_MAX: usize = 2;

/// A page that is being read.
#[derive(Debug)]
pub(super) struct PendingPage<T> {
    pub token: T,
    keyspace: KeyspaceId,
    quorum: u8,
    request: PageRequest,
    /// The page without objects, as of the start of the read. A later `seen` could cover a write that the page lacks.
    page: ObjectPage,
}

/// Returns the start of the next page without the key of another keyspace, which the client may have no right to read.
///
/// A tree key begins with its position and its keyspace, so the next such prefix skips only foreign keys.
fn hide_foreign_key(next: Bytes, keyspace: KeyspaceId) -> Bytes {
    match next.first_chunk::<8>().map(|prefix| u64::from_be_bytes(*prefix)) {
        Some(prefix) if prefix as u32 != keyspace.0 => Bytes::copy_from_slice(&prefix.saturating_add(1).to_be_bytes()),
        _ => next,
    }
}

impl<T> Replica<T> {
    pub(super) fn start_page(
        &mut self,
        cx: &mut Step<'_, T>,
        token: T,
        request: PageRequest,
        (keyspace, quorum): (KeyspaceId, u8),
    ) {
        // The end of a move changes the roles, but keeps the revision.
        let is_settled = cx.map.shard(self.shard).is_some_and(|info| info.state != ShardState::Moving);
        let owners_version = self.membership.revision << 1 | u64::from(is_settled);
        let running = Shares::from_iter(self.pages.values().map(|page| (page.keyspace, 1)));
        if !running.admits(keyspace, PAGES_MAX) || owners_version < request.owners_version {
            return cx.out.actions.push(Action::Reply(token, Err(Status::Busy)));
        }
        let seen = self.state().seen.clone();
        let is_moving = self.membership.role != Some(ReplicaRole::Staying);
        let page = ObjectPage { seen, now_ms: cx.now.wall_ms, owners_version, is_moving, ..ObjectPage::default() };
        let id = self.new_id();
        let ranges = vec![(request.start.clone(), None)];
        self.pages.insert(id, PendingPage { token, keyspace, quorum, request, page });
        cx.out.actions.push(Action::Scan(Scan { ranges, is_salvage: false, purpose: ScanPurpose::Client(id) }));
    }

    pub(super) fn finish_page(&mut self, cx: &mut Step<'_, T>, id: u64, rows: Option<Rows>) {
        let Some(PendingPage { token, keyspace, quorum, request, mut page }) = self.pages.remove(&id) else { return };
        let page = rows.and_then(|Rows { rows, next, .. }| {
            let mut room = request.limit.map_or(u16::MAX, u16::from);
            for (key, value) in rows {
                let key = ObjectKey::from_bytes(key).ok()?;
                if key.keyspace() == keyspace && request.range.contains(key.key()) {
                    if room == 0 {
                        return Some(ObjectPage { next: Some(key.as_bytes().clone()), ..page });
                    }
                    let object = Object::decode(value).ok()?;
                    room -= u16::from(object.is_live(page.now_ms));
                    page.objects.push((key, object));
                }
            }
            Some(ObjectPage { next: next.map(|next| hide_foreign_key(next, keyspace)), ..page })
        });
        // The client would take an object that this replica has lost for a deleted one.
        let page = page.filter(|_| !self.has_untrusted_state()).ok_or(Status::Unreadable);
        let answer = page.map(|page| {
            let results = vec![OpResult::Found(page.to_bytes())];
            Answer { status: Status::Ok, copies: 1, quorum, results, timestamp: None }
        });
        self.journal.after_sync(Action::Reply(token, answer), cx.out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_shows_no_key_of_another_keyspace() {
        let key = ObjectKey::new(KeyspaceId(7), b"secret");
        let next = Bytes::copy_from_slice(key.as_bytes());
        assert_eq!(hide_foreign_key(next.clone(), KeyspaceId(7)), next);
        let hidden = hide_foreign_key(next.clone(), KeyspaceId(8));
        assert_eq!(hidden, [&next[..4], &8u32.to_be_bytes()].concat());
    }
}

//! Serves a client's scan of this one replica, page by page. A backup merges the pages of all owners.

use super::{ClientRequest, Replica};
use crate::eventual::step::{Action, Answer, Rows, Scan, ScanPurpose, Step};
use bytes::Bytes;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::request::{ObjectPage, OpResult};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::status::Status;

/// Maximum number of pages that a replica reads for clients at a time.
const PAGES_MAX: usize = 2;

/// A page that is being read.
#[derive(Debug)]
pub(super) struct PendingPage<T> {
    pub token: T,
    keyspace: KeyspaceId,
    /// `seen` when the read began. A later one could cover a write that the page lacks.
    seen: VersionVector,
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
    pub(super) fn start_page(&mut self, cx: &mut Step<'_, T>, client: ClientRequest<T>, start: Bytes) {
        if self.pages.len() >= PAGES_MAX {
            return cx.out.actions.push(Action::Reply(client.token, Err(Status::Busy)));
        }
        let (id, keyspace, seen) = (self.new_id(), client.request.keyspace, self.state().seen.clone());
        self.pages.insert(id, PendingPage { token: client.token, keyspace, seen });
        let purpose = ScanPurpose::Client(id);
        cx.out.actions.push(Action::Scan(Scan { ranges: vec![(start, None)], is_salvage: false, purpose }));
    }

    pub(super) fn finish_page(&mut self, cx: &mut Step<'_, T>, id: u64, rows: Option<Rows>) {
        let Some(PendingPage { token, keyspace, seen }) = self.pages.remove(&id) else { return };
        let page = rows.and_then(|Rows { rows, next, .. }| {
            let decode = |(key, value)| Some((ObjectKey::from_bytes(key).ok()?, Object::decode(value).ok()?));
            let mut objects = rows.into_iter().map(decode).collect::<Option<Vec<_>>>()?;
            objects.retain(|(key, _)| key.keyspace() == keyspace);
            Some(ObjectPage { seen, objects, next: next.map(|next| hide_foreign_key(next, keyspace)) })
        });
        // The client would take an object that this replica has lost for a deleted one.
        let page = page.filter(|_| !self.has_untrusted_state()).ok_or(Status::Unreadable);
        let answer = page.map(|page| {
            let results = vec![OpResult::Found(page.to_bytes())];
            Answer { status: Status::Ok, copies: 1, quorum: 1, results }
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

//! A node's own key, and the rule that decides whether the holder of another key is a member.
//!
//! The cluster map lists the key of each member. A node with an old map lacks the keys of later members. So a member
//! *endorses* each node that joins through it, and a node proves itself by a chain of endorsements that ends at a key
//! which the old map lists. `docs/design/security.md` explains the design, and `wire/PROTOCOL.md` §12 has the formats.

use crate::Error;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use ringkv_net::tls::{Binding, Membership, Verdict};
use ringkv_wire::access::NodeKey;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::ids::{Incarnation, NodeId};
use ringkv_wire::ring::topology::{ClusterMap, NodeState};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// The file in the data directory that holds the node's private key and its endorsements (`storage/FORMAT.md` §4).
pub const KEY_FILE: &str = "node.key";
/// The first bytes of that file. The digit is the format's version.
const MAGIC: &[u8; 4] = b"RKK1";
/// The longest chain of endorsements.
const CHAIN_MAX: usize = 24;
/// The starts of the two kinds of signed messages.
const PROOF_CONTEXT: &[u8] = b"ringkv proof";
const ENDORSEMENT_CONTEXT: &[u8] = b"ringkv endorsement";

/// A node ID with a key. The ID is 0 for a node that does not know its ID yet.
type Name = (NodeId, NodeKey);

/// A signature, and who claims to have made it.
#[derive(Clone, Debug)]
struct Signed {
    by: Name,
    signature: [u8; 64],
}

/// What one side of a connection sends.
struct Proof {
    /// The sender's signature of the connection, and then the endorsement of each signer by the next one.
    chain: Vec<Signed>,
    /// The sender's endorsement of a receiver that has just joined.
    gift: Vec<Signed>,
}

/// The members according to one cluster map. A member of a fork or of release 0.1 has no key until it reports one.
#[derive(Debug)]
struct Roster {
    keys: BTreeMap<NodeId, Option<NodeKey>>,
    next_node: NodeId,
}

/// The means by which a node proves its membership, and judges that of others. Any thread may use it.
pub struct Member {
    /// Whether a member also needs a valid certificate, as it does if the operator supplies them.
    needs_certificate: bool,
    state: Mutex<State>,
}

struct State {
    secret: Arc<Secret>,
    id: NodeId,
    endorsements: Vec<Signed>,
    roster: Option<Roster>,
    /// The names by which each connected member was accepted, with the flag that ends its connections.
    peers: BTreeMap<Vec<Name>, Weak<AtomicBool>>,
}

struct Secret {
    seed: [u8; 32],
    pair: Ed25519KeyPair,
}

impl Secret {
    fn new(seed: [u8; 32]) -> Result<Arc<Secret>, Error> {
        let pair =
            Ed25519KeyPair::from_seed_unchecked(&seed).map_err(|e| Error(format!("cannot create a key: {e}")))?;
        Ok(Arc::new(Secret { seed, pair }))
    }

    fn key(&self) -> NodeKey {
        NodeKey(std::array::from_fn(|at| self.pair.public_key().as_ref()[at]))
    }

    fn sign(&self, id: NodeId, message: &[u8]) -> Signed {
        let signature = self.pair.sign(message);
        Signed { by: (id, self.key()), signature: std::array::from_fn(|at| signature.as_ref()[at]) }
    }
}

fn endorsement_of((id, key): Name) -> Vec<u8> {
    [ENDORSEMENT_CONTEXT, &id.0.to_le_bytes(), &key.0].concat()
}

impl Signed {
    fn signs(&self, message: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, self.by.1.0).verify(message, &self.signature).is_ok()
    }

    fn encode_all(all: &[Signed], out: &mut Vec<u8>) {
        out.put_u8(all.len() as u8);
        for Signed { by: (id, key), signature } in all {
            out.put_u32(id.0);
            out.put(&key.0);
            out.put(signature);
        }
    }

    fn decode_all(r: &mut Reader) -> Result<Vec<Signed>, WireError> {
        (0..r.u8()?)
            .map(|_| Ok(Signed { by: (NodeId(r.u32()?), NodeKey(r.layout()?)), signature: r.layout()? }))
            .collect()
    }
}

impl Proof {
    /// Returns a proof whose chain is not empty.
    fn decode(bytes: &[u8]) -> Option<Proof> {
        let mut r = Reader::new(bytes.to_vec().into());
        let proof = Proof { chain: Signed::decode_all(&mut r).ok()?, gift: Signed::decode_all(&mut r).ok()? };
        (1..=1 + CHAIN_MAX).contains(&proof.chain.len()).then_some(proof)
    }
}

impl Roster {
    /// Fills in the ID of a listed node that does not know it yet.
    fn complete(&self, (id, key): Name) -> Name {
        let listed = || self.keys.iter().find(|(_, listed)| **listed == Some(key)).map(|(id, _)| *id);
        (if id.0 == 0 { listed().unwrap_or(id) } else { id }, key)
    }

    fn is_expelled(&self, id: NodeId) -> bool {
        id.0 != 0 && id < self.next_node && !self.keys.contains_key(&id)
    }

    /// Returns the start of `names` that ends with a listed key, if all nodes before that one are newer than the map.
    fn path<'n>(&self, names: &'n [Name]) -> Option<&'n [Name]> {
        let at = names.iter().position(|(id, _)| *id < self.next_node)?;
        (self.keys.get(&names[at].0) == Some(&Some(names[at].1))).then(|| &names[..=at])
    }

    /// Returns whether a certificate suffices for the node `id`, because the map still lacks keys.
    fn lacks_key(&self, id: NodeId) -> bool {
        self.keys.get(&id) == Some(&None) || (id >= self.next_node && self.keys.values().any(Option::is_none))
    }
}

impl Member {
    /// Creates a node with a new key and without a cluster. `needs_certificate` makes it require a valid certificate
    /// of other members too.
    ///
    /// # Errors
    /// Fails if the key cannot be created.
    pub fn new(needs_certificate: bool) -> Result<Member, Error> {
        let secret = Secret::new(rand::random())?;
        let (endorsements, roster, peers) = Default::default();
        Ok(Member {
            needs_certificate,
            state: Mutex::new(State { secret, id: NodeId(0), endorsements, roster, peers }),
        })
    }

    /// Takes the key from the data directory `dir`. Returns false, and draws a new key, if the directory has none for
    /// this `incarnation`. `id` is the node's ID, if it has one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn load(&self, dir: &Path, incarnation: Incarnation, id: Option<NodeId>) -> Result<bool, Error> {
        let path = dir.join(KEY_FILE);
        let stored = match std::fs::read(&path) {
            Ok(bytes) => Some(decode_file(&bytes).ok_or_else(|| {
                Error(format!("{} is corrupt; restore it, or empty the directory and join again", path.display()))
            })?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(Error(format!("cannot read {}: {e}", path.display()))),
        };
        // Machines that are made from one image start with the same file, and then draw their own incarnations.
        let stored = stored.filter(|(owner, ..)| *owner == incarnation);
        let is_found = stored.is_some();
        let mut state = self.state();
        let (_, seed, endorsements) = stored.unwrap_or_else(|| (incarnation, rand::random(), Vec::new()));
        state.secret = Secret::new(seed)?;
        state.id = id.unwrap_or(NodeId(0));
        state.endorsements = endorsements;
        Ok(is_found)
    }

    /// Writes the key and its endorsements durably to the data directory `dir`, with mode 0600.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, dir: &Path, incarnation: Incarnation) -> Result<(), Error> {
        let mut bytes = MAGIC.to_vec();
        let path = dir.join(KEY_FILE);
        let state = self.state();
        bytes.put_u64(incarnation.0);
        bytes.put(&state.secret.seed);
        Signed::encode_all(&state.endorsements, &mut bytes);
        drop(state);
        bytes.put_u32(ringkv_wire::checksum(&bytes));
        let written = ringkv_files::replace(&path, &bytes).and_then(|()| std::fs::File::open(dir)?.sync_all());
        written.map_err(|e| Error(format!("cannot write {}: {e}", path.display())))
    }

    /// Returns the node's public key.
    pub fn key(&self) -> NodeKey {
        self.state().secret.key()
    }

    /// Judges others by `map` from now on, and ends the connections of those who are no longer members. `id` is the
    /// node's own.
    pub fn follow(&self, map: &ClusterMap, id: NodeId) {
        let members = map.nodes.iter().filter(|node| node.state != NodeState::Evicted);
        let roster = Roster { keys: members.map(|node| (node.id, node.key)).collect(), next_node: map.next_node };
        let mut state = self.state();
        state.peers.retain(|names, is_revoked| {
            // Only a peer that was accepted by its certificate has no path, and then it has one name.
            let stays = roster.path(names).is_some() || (names.len() == 1 && roster.lacks_key(names[0].0));
            is_revoked.upgrade().inspect(|flag| flag.store(!stays, Ordering::Relaxed)).is_some() && stays
        });
        state.id = id;
        state.roster = Some(roster);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless: each field is usable by itself.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn decode_file(bytes: &[u8]) -> Option<(Incarnation, [u8; 32], Vec<Signed>)> {
    let (body, checksum) = bytes.split_last_chunk()?;
    let fields = body.strip_prefix(MAGIC).filter(|_| ringkv_wire::checksum(body) == u32::from_le_bytes(*checksum))?;
    let mut r = Reader::new(fields.to_vec().into());
    Some((Incarnation(r.u64().ok()?), r.layout().ok()?, Signed::decode_all(&mut r).ok()?))
}

impl Membership for Member {
    fn prove(&self, binding: &Binding, received: Option<&[u8]>) -> Vec<u8> {
        let asker = received.and_then(Proof::decode).map(|proof| proof.chain[0].by).filter(|(id, _)| id.0 == 0);
        let state = self.state();
        let secret = state.secret.clone();
        let id = state.id;
        let mut chain = state.endorsements.clone();
        let joiner = asker.zip(state.roster.as_ref()).map(|(name, roster)| roster.complete(name));
        drop(state);
        chain.insert(0, secret.sign(id, &[PROOF_CONTEXT, binding].concat()));
        // A map that lists a later member lists the earlier ones too, so those need no endorsement by it.
        let gift = joiner.filter(|joiner| joiner.0 > id).map(|joiner| secret.sign(id, &endorsement_of(joiner)));
        let mut out = Vec::new();
        [&chain[..], gift.as_slice()].into_iter().for_each(|all| Signed::encode_all(all, &mut out));
        out
    }

    fn judge(&self, binding: &Binding, proof: &[u8], is_certified: bool) -> Verdict {
        let proof = Proof::decode(proof).filter(|proof| proof.chain[0].signs(&[PROOF_CONTEXT, binding].concat()));
        let Some(Proof { chain, gift }) = proof else { return Verdict::Stranger };
        let state = &mut *self.state();
        let Some(roster) = &state.roster else {
            if let (true, [gift]) = (is_certified, &gift[..]) {
                state.endorsements = std::iter::once(gift).chain(&chain[1..]).take(CHAIN_MAX).cloned().collect();
            }
            return Verdict::Undecided;
        };
        let mut names: Vec<Name> = chain.iter().map(|signed| signed.by).collect();
        names[0] = roster.complete(names[0]);
        let id = names[0].0;
        // The check starts at the listed key, so a forged chain costs one signature.
        let is_signed = |path: &&[Name]| (1..path.len()).rev().all(|at| chain[at].signs(&endorsement_of(path[at - 1])));
        let path = match roster.path(&names).filter(is_signed) {
            _ if roster.is_expelled(id) => return Verdict::Removed,
            Some(path) if is_certified || !self.needs_certificate => path,
            None if is_certified && roster.lacks_key(id) => &names[..1],
            _ => return Verdict::Stranger,
        };
        let is_revoked = state.peers.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let flag = Arc::default();
            state.peers.retain(|_, flag| flag.strong_count() > 0);
            state.peers.insert(path.to_vec(), Arc::downgrade(&flag));
            flag
        });
        Verdict::Member(id, is_revoked)
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ring::topology::NodeInfo;

    /// Returns the nodes 1 to 5, of which each has joined through the one before it.
    fn nodes() -> [Member; 5] {
        let nodes = [(); 5].map(|()| Member::new(false).unwrap());
        nodes[0].follow(&map(&nodes, &[1]), NodeId(1));
        for id in 2..=5 {
            let map = map(&nodes, &[id - 1, id]);
            let sponsor = &nodes[id - 2];
            let joiner = &nodes[id - 1];
            sponsor.follow(&map, NodeId(id as u32 - 1));
            let answer = sponsor.prove(&[1; 32], Some(&joiner.prove(&[0; 32], None)));
            assert!(matches!(joiner.judge(&[1; 32], &answer, true), Verdict::Undecided));
            joiner.follow(&map, NodeId(id as u32));
        }
        nodes
    }

    fn map(nodes: &[Member], ids: &[usize]) -> ClusterMap {
        let info = |&id: &usize| NodeInfo {
            key: Some(nodes[id - 1].key()),
            ..NodeInfo::new(NodeId(id as u32), "db:1".parse().unwrap(), 1)
        };
        ClusterMap::from_members(Default::default(), &Vec::from_iter(ids.iter().map(info)), &[], &[])
    }

    fn verdict(judge: &Member, peer: &Member) -> String {
        let verdict = format!("{:?}", judge.judge(&[7; 32], &peer.prove(&[7; 32], None), true));
        verdict.split('(').next().unwrap().to_owned()
    }

    #[test]
    fn old_map_accepts_later_members_but_nothing_that_an_expelled_node_has_endorsed() {
        let nodes = nodes();
        nodes[0].follow(&map(&nodes, &[1, 2]), NodeId(1));
        assert_eq!(nodes.each_ref().map(|peer| verdict(&nodes[0], peer)), ["Member"; 5]);
        let Verdict::Member(NodeId(5), is_revoked) = nodes[0].judge(&[7; 32], &nodes[4].prove(&[7; 32], None), false)
        else {
            panic!()
        };
        // Node 3 is evicted, and has made up the nodes 4 and 5.
        let mut evicted = map(&nodes, &[1, 2, 3]);
        evicted.nodes[2].state = NodeState::Evicted;
        nodes[0].follow(&evicted, NodeId(1));
        assert_eq!(
            nodes.each_ref().map(|peer| verdict(&nodes[0], peer)),
            ["Member", "Member", "Removed", "Stranger", "Stranger"]
        );
        assert!(is_revoked.load(Ordering::Relaxed));
    }

    /// Ed25519 is deterministic. The checksum is that of a proof from an independent implementation.
    #[test]
    fn proof_with_an_endorsement_is_that_of_release_0_3() {
        let nodes = [1, 2].map(|seed| {
            let node = Member::new(false).unwrap();
            node.state().secret = Secret::new([seed; 32]).unwrap();
            node
        });
        nodes[0].follow(&map(&nodes, &[1, 2]), NodeId(1));
        let proof = nodes[0].prove(&[7; 32], Some(&nodes[1].prove(&[0; 32], None)));
        assert_eq!((proof.len(), ringkv_wire::checksum(&proof)), (202, 0x0eb1_e554));
    }

    #[test]
    fn changed_truncated_and_replayed_proofs_are_refused() {
        let nodes = nodes();
        nodes[0].follow(&map(&nodes, &[1]), NodeId(1));
        let proof = nodes[2].prove(&[7; 32], None);
        let accepts =
            |binding, proof: &[u8]| matches!(nodes[0].judge(&[binding; 32], proof, true), Verdict::Member(..));
        assert!(accepts(7, &proof) && !accepts(8, &proof));
        for at in 0..proof.len() {
            let mut changed = proof.clone();
            changed[at] ^= 1;
            assert!(!accepts(7, &changed) && !accepts(7, &proof[..at]), "byte {at}");
        }
    }

    #[test]
    fn certificate_stands_in_only_for_a_member_that_has_no_key_yet() {
        let nodes = nodes();
        let impostor = Member::new(false).unwrap();
        let mut forked = map(&nodes, &[1, 2]);
        forked.nodes[1].key = None;
        nodes[0].follow(&forked, NodeId(1));
        impostor.follow(&forked, NodeId(1));
        assert_eq!(verdict(&nodes[0], &impostor), "Stranger");
        impostor.follow(&forked, NodeId(2));
        let judge = |is_certified| nodes[0].judge(&[7; 32], &impostor.prove(&[7; 32], None), is_certified);
        let (Verdict::Stranger, Verdict::Member(_, is_revoked)) = (judge(false), judge(true)) else { panic!() };
        nodes[0].follow(&map(&nodes, &[1, 2]), NodeId(1));
        assert!(is_revoked.load(Ordering::Relaxed) && matches!(judge(true), Verdict::Stranger));
    }
}

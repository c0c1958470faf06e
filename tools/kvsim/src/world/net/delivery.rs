//! Data transfer: transmits queued bytes over a link and delivers them to the other end of the connection.

use super::conn::{Endpoint, EventSink, Net, State, conn_id};
use super::retransmit::INITIAL_RTO_NS;
use super::{LinkQuality, Machine, PacketFilter, Transport, link_keys};
use bytes::{Bytes, BytesMut};
use ringkv_shard::host::{ConnId, NetEvent};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};

impl State {
    /// Returns whether packets of `transport` get from `from` to `to`.
    pub fn carries(&self, transport: Transport, from: Machine, to: Machine) -> bool {
        let is_cut = link_keys(from, to).any(|link| self.cut.contains(&link));
        let is_open = !is_cut && !self.blocked.contains(&(transport, from, to));
        self.up[from.0] && self.up[to.0] && is_open
    }

    /// Returns the quality of the link from `from` to `to`.
    pub fn quality(&self, from: Machine, to: Machine) -> LinkQuality {
        *link_keys(from, to).find_map(|link| self.qualities.get(&link)).unwrap_or(&self.default_quality)
    }
}

impl Net {
    /// Draws the time that `bytes` bytes take from `from` to `to`, in nanoseconds.
    pub(super) fn delay_ns(&self, from: Machine, to: Machine, bytes: usize) -> u64 {
        let quality = self.0.state.borrow().quality(from, to);
        self.propagation_ns(&quality) + self.retransmission_ns(&quality, bytes) + transmission_ns(&quality, bytes)
    }

    /// Draws the time until a packet passes a lossy link. The user timeout ends a connection before the sixth attempt.
    fn retransmission_ns(&self, quality: &LinkQuality, bytes: usize) -> u64 {
        let may_be_lost = quality.loss_percent > 0 && bytes >= quality.lost_bytes_min;
        let is_lost = |_: &u32| may_be_lost && self.0.rng.ratio(quality.loss_percent, 100);
        (0..5).take_while(is_lost).map(|attempt| INITIAL_RTO_NS << attempt).sum()
    }

    fn propagation_ns(&self, quality: &LinkQuality) -> u64 {
        let mut delay = self.0.rng.between(quality.delay_ns.0, quality.delay_ns.1);
        if self.0.rng.ratio(quality.stalls_per_10k, 10_000) {
            delay += self.0.rng.between(quality.stall_ns.0, quality.stall_ns.1);
        }
        delay
    }

    /// Transmits everything queued since the previous call. Call it whenever no task is ready.
    pub fn transmit_all(&self) {
        loop {
            let dirty = std::mem::take(&mut self.0.state.borrow_mut().dirty);
            if dirty.is_empty() {
                return;
            }
            dirty.into_iter().for_each(|(id, side)| self.transmit(id, side, self.0.exec.now_ns()));
        }
    }

    /// Transmits one side's queued bytes and FIN, or marks them as lost if the peer is unreachable. `first_ns` is the
    /// time of the first attempt.
    pub(super) fn transmit(&self, id: u64, side: usize, first_ns: u64) {
        let mut state = self.0.state.borrow_mut();
        let Some([Some(a), Some(b)]) = state.conns.get(&id).map(|conn| &conn.ends) else { return };
        let (end, other) = if side == 0 { (a, b) } else { (b, a) };
        if (end.queued.is_empty() && !end.fin_pending) || end.unacked.awaits_retransmit() {
            return;
        }
        let from = end.machine;
        let to = other.machine;
        let mut filters = link_keys(from, to).filter_map(|link| state.filters.get(&link));
        let is_filtered = filters.any(|filter| match *filter {
            PacketFilter::Above(bytes) => end.queued_bytes > bytes,
            PacketFilter::Of(link) => side == 0 && state.conns[&id].hello.link == link,
        });
        state.filtered.extend(is_filtered.then_some((from, to)));
        let quality = state.quality(from, to);
        let reachable = state.is_reachable(from, to) && !is_filtered;
        let State { conns, interfaces, .. } = &mut *state;
        let Some(end) = conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) else { return };
        if end.sending_until_ns > self.0.exec.now_ns() {
            return self.schedule_transmit(end, id, side);
        }
        if !reachable {
            end.unacked.on_lost(first_ns);
            drop(state);
            return self.arm_user_timeout(id, side);
        }
        let mut bytes = take_queued(&mut end.queued, interfaces.segment_bytes(from, to));
        end.queued_bytes -= bytes.len();
        end.in_flight_bytes += bytes.len();
        let fin = end.queued.is_empty() && std::mem::take(&mut end.fin_pending);
        let last = end.last_arrival_ns;
        let now = self.0.exec.now_ns();
        end.sending_until_ns = interfaces.pass(now, from, to, bytes.len());
        let sending = end.sending_until_ns - now + transmission_ns(&quality, bytes.len());
        if !end.queued.is_empty() {
            self.schedule_transmit(end, id, side);
        }
        // A slow link acknowledges data incrementally, so the transmission time does not count toward the user timeout.
        end.unacked.on_sent(first_ns.max(now + sending));
        if quality.corruptions_per_10k > 0 && !bytes.is_empty() && self.0.rng.ratio(quality.corruptions_per_10k, 10_000)
        {
            bytes = self.corrupt_one_byte(&bytes);
        }
        // Bytes never overtake earlier bytes on the same connection.
        // Those that wait behind a lost packet travel with its retransmission.
        let lost_ns = if last <= now + quality.delay_ns.1 { self.retransmission_ns(&quality, bytes.len()) } else { 0 };
        let arrival = (now + self.propagation_ns(&quality) + lost_ns + sending).max(last);
        end.last_arrival_ns = arrival;
        drop(state);
        self.arm_user_timeout(id, side);
        self.run_after(arrival - now, move |net| net.on_arrival(id, 1 - side, bytes, fin));
    }

    /// Transmits the next segment of `end` once the previous one has passed the network interfaces.
    fn schedule_transmit(&self, end: &mut Endpoint, id: u64, side: usize) {
        if std::mem::replace(&mut end.is_scheduled, true) {
            return;
        }
        self.run_after(end.sending_until_ns - self.0.exec.now_ns(), move |net| {
            if let Some(end) = net.0.state.borrow_mut().conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) {
                end.is_scheduled = false;
            }
            net.transmit(id, side, net.0.exec.now_ns());
        });
    }

    /// Returns a copy of `bytes` with one random byte changed.
    pub(super) fn corrupt_one_byte(&self, bytes: &[u8]) -> Bytes {
        let mut corrupt = BytesMut::from(bytes);
        let at = self.0.rng.below(bytes.len() as u64) as usize;
        corrupt[at] ^= self.0.rng.between(1, 255) as u8;
        corrupt.freeze()
    }

    /// Handles the arrival of `bytes`, and optionally a FIN, at `side`.
    fn on_arrival(&self, id: u64, side: usize, bytes: Bytes, fin: bool) {
        self.0.exec.add_to_trace(id << 1 | side as u64);
        self.0.exec.add_to_trace(u64::from(crc32c::crc32c(&bytes)) << 32 | bytes.len() as u64);
        if side == 1 && !self.0.state.borrow().late_deliveries.is_empty() {
            self.start_late_delivery(id, &bytes);
        }
        let mut state = self.0.state.borrow_mut();
        let Some(conn) = state.conns.get_mut(&id) else { return };
        if let Some(sender) = &mut conn.ends[1 - side] {
            sender.in_flight_bytes = sender.in_flight_bytes.saturating_sub(bytes.len());
        }
        let Some(end) = &mut conn.ends[side] else { return };
        let Some(port) = end.sink.clone() else {
            let now_ns = self.0.exec.now_ns();
            let acks = end.is_receiving(now_ns) || (bytes.is_empty() && end.has_kernel_state(now_ns));
            drop(state);
            if acks {
                self.acknowledge(id, 1 - side);
                return self.remove_if_closed(id);
            }
            // Data for a closed end causes a reset, and the end's own untransmitted data is lost (RFC 2525 §2.17).
            self.abort(id, side);
            return self.send_reset(id, 1 - side);
        };
        let mut bytes = bytes;
        // On the connecting side, the stream starts with the peer's hello, which may arrive in parts.
        let mut opened = None;
        if let Some(mut hello) = end.hello.take() {
            let missing = (HELLO_BYTES - hello.len()).min(bytes.len());
            hello.extend_from_slice(&bytes.split_to(missing));
            match <&[u8; HELLO_BYTES]>::try_from(&hello[..]) {
                Ok(complete) => opened = Some(Hello::decode(complete)),
                Err(_) => end.hello = Some(hello),
            }
        }
        let is_wrong_node = matches!(opened, Some(Ok(Hello { status: HandshakeStatus::WrongStore, .. })));
        state.wrong_node_handshakes += u64::from(is_wrong_node);
        drop(state);
        self.acknowledge(id, 1 - side);
        match opened {
            Some(Ok(hello)) => port.event(NetEvent::Opened { conn: conn_id(id, side), hello, inbound: false }),
            Some(Err(_)) => return self.close(conn_id(id, side)),
            None => {}
        }
        self.deliver(&*port, conn_id(id, side), bytes);
        if fin {
            self.notify_closed(id, side);
        }
    }

    /// Resets `side`, whose data reached a closed or unknown end. The reset may overtake earlier bytes. No reset is
    /// sent if the other machine is unreachable or its end is silent.
    pub(super) fn send_reset(&self, id: u64, side: usize) {
        let route = {
            let state = self.0.state.borrow();
            let ends =
                state.conns.get(&id).and_then(|conn| Some((conn.ends[1 - side].as_ref()?, conn.ends[side].as_ref()?)));
            let now_ns = self.0.exec.now_ns();
            let route = ends
                .filter(|(closed, _)| closed.silent_until_ns <= now_ns)
                .map(|(closed, end)| (closed.machine, end.machine));
            route.filter(|(closed, end)| state.is_reachable(*closed, *end))
        };
        if let Some((closed, end)) = route {
            self.run_after(self.delay_ns(closed, end, 0), move |net| net.abort(id, side));
        }
    }

    /// Delivers the bytes of one arrival. One time in 16 they are split in two, to exercise partial reads.
    fn deliver(&self, port: &dyn EventSink, conn: ConnId, mut bytes: Bytes) {
        if bytes.len() > 1 && self.0.rng.ratio(1, 16) {
            let first = bytes.split_to(self.0.rng.between(1, bytes.len() as u64 - 1) as usize);
            port.event(NetEvent::Received { conn, bytes: first });
        }
        if !bytes.is_empty() {
            port.event(NetEvent::Received { conn, bytes });
        }
    }
}

fn transmission_ns(quality: &LinkQuality, bytes: usize) -> u64 {
    bytes as u64 * 1_000_000_000 / quality.bytes_per_s.max(1)
}

/// Removes up to `bytes_max` bytes from the front of `queued`.
fn take_queued(queued: &mut Vec<Bytes>, bytes_max: usize) -> Bytes {
    match &mut queued[..] {
        [first, ..] if first.len() > bytes_max => return first.split_to(bytes_max),
        [_] => return queued.pop().unwrap_or_default(),
        _ => {}
    }
    let mut taken = BytesMut::with_capacity(queued.iter().map(Bytes::len).sum::<usize>().min(bytes_max));
    queued.retain_mut(|bytes| {
        taken.extend_from_slice(&bytes.split_to(bytes.len().min(bytes_max - taken.len())));
        !bytes.is_empty()
    });
    taken.freeze()
}

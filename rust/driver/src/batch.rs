//! Reusable buffers for the gossip socket, so that one system call receives or sends many
//! datagrams. Frames that the kernel does not take stay in the batch until the socket is writable.

use std::net::SocketAddr;

use gabion_node::canonical;
use gabion_wire::MAX_FRAME_BYTES;
use quinn_udp::RecvMeta;

use crate::limits::RECEIVE_BUFFER_BYTES;

/// Frames per system call.
pub(crate) const BATCH_FRAMES: usize = 16;

/// One outgoing frame and its destination.
#[derive(Clone)]
pub(crate) struct Datagram {
    pub(crate) to: SocketAddr,
    length: usize,
    buffer: [u8; MAX_FRAME_BYTES],
}

impl Datagram {
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

/// Buffers for one receive call.
pub(crate) struct Inbox {
    pub(crate) buffers: [[u8; RECEIVE_BUFFER_BYTES]; BATCH_FRAMES],
    pub(crate) headers: [RecvMeta; BATCH_FRAMES],
}

impl Inbox {
    pub(crate) fn new() -> Box<Self> {
        Box::new(Inbox {
            buffers: [[0; RECEIVE_BUFFER_BYTES]; BATCH_FRAMES],
            headers: Default::default(),
        })
    }

    /// The source and content of the first `count` datagrams. A dual-stack socket reports an IPv4
    /// source as an IPv6 address, so `canonical` converts it back.
    pub(crate) fn datagrams(&self, count: usize) -> impl Iterator<Item = (SocketAddr, &[u8])> {
        let filled = self.headers.iter().zip(&self.buffers).take(count);
        filled.map(|(header, buffer)| {
            (
                canonical(header.addr),
                buffer.get(..header.len).unwrap_or(buffer),
            )
        })
    }
}

/// Outgoing frames, in the order in which they are sent.
pub(crate) struct Batch {
    entries: Vec<Datagram>,
    /// The entries whose frames have yet to be sent.
    unsent: std::ops::Range<usize>,
}

impl Batch {
    pub(crate) fn new() -> Self {
        let empty = Datagram {
            to: SocketAddr::from(([0; 4], 0)),
            length: 0,
            buffer: [0; MAX_FRAME_BYTES],
        };
        Batch {
            entries: vec![empty; BATCH_FRAMES],
            unsent: 0..0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.unsent = 0..0;
    }

    pub(crate) fn unsent(&self) -> &[Datagram] {
        &self.entries[self.unsent.clone()]
    }

    /// Marks the next `frames` frames as sent or dropped.
    pub(crate) fn advance(&mut self, frames: usize) {
        self.unsent.start += frames;
    }

    /// Replaces the batch with the frames that `write` produces. Returns true if `write` ran out of
    /// frames, and false if the batch filled up first.
    pub(crate) fn fill(
        &mut self,
        mut write: impl FnMut(&mut [u8]) -> Option<(SocketAddr, usize)>,
    ) -> bool {
        self.clear();
        for entry in &mut self.entries {
            let Some((to, length)) = write(&mut entry.buffer) else {
                return true;
            };
            entry.to = to;
            entry.length = length;
            self.unsent.end += 1;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::Monotonic;

    use super::*;
    use crate::DriverStats;
    use crate::port::Port;
    use crate::socket::UdpBinder;

    #[tokio::test]
    async fn bursts_of_any_size_arrive_whole_and_long_datagrams_are_cut() {
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut port = Port::new("127.0.0.1:0".parse().unwrap());
        let mut stats = DriverStats::default();
        let mut inbox = Inbox::new();
        port.ensure(Monotonic::ZERO, &mut UdpBinder, &mut stats);
        for burst in [1, BATCH_FRAMES, 2 * BATCH_FRAMES + 1] {
            for n in 0..burst {
                sender
                    .send_to(&vec![7; 70 * n], port.local_addr().unwrap())
                    .unwrap();
            }
            let mut lengths = Vec::new();
            while lengths.len() < burst {
                port.readable().await;
                let count = port.receive(&mut inbox, &mut stats);
                let ours = inbox
                    .datagrams(count)
                    .filter(|(from, _)| *from == sender.local_addr().unwrap());
                lengths.extend(ours.map(|(_, bytes)| bytes.len()));
            }
            lengths.sort_unstable();
            assert!(
                lengths
                    .into_iter()
                    .eq((0..burst).map(|n| RECEIVE_BUFFER_BYTES.min(70 * n)))
            );
        }
    }

    #[tokio::test]
    async fn a_bad_address_in_a_batch_costs_only_its_own_frame() {
        let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let good = receiver.local_addr().unwrap();
        // The kernel refuses to send to port 0.
        let bad = SocketAddr::new(good.ip(), 0);
        let mut port = Port::new(bad);
        let mut stats = DriverStats::default();
        let mut batch = Batch::new();
        port.ensure(Monotonic::ZERO, &mut UdpBinder, &mut stats);
        let mut frames = [(good, 1), (good, 2), (bad, 3), (good, 4)].into_iter();
        assert!(batch.fill(|_| frames.next()));
        while !batch.is_empty() {
            port.writable().await;
            batch.advance(port.send(batch.unsent(), &mut stats));
        }
        assert_eq!((stats.sent, stats.sent_bytes, stats.send_errors), (3, 7, 1));
        let mut lengths = Vec::new();
        for _ in 0..3 {
            lengths.push(receiver.recv(&mut [0; 8]).await.unwrap());
        }
        lengths.sort_unstable();
        assert_eq!(lengths, [1, 2, 4]);
    }
}

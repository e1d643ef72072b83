//! The node's counters and gauges, including one for every cause of a drop. Their names are stable.

use gabion_wire::WireError;

/// Generates the struct and its list of names from one table, so that the two cannot differ.
macro_rules! node_stats {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters since start, and gauges where the description says "now". Field names are
        /// stable.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct NodeStats {
            $($(#[$doc])* pub $name: u64,)*
            /// Frames dropped by the codec's or the receiver's checks, by [`WireError::index`].
            pub wire_drops: [u64; WireError::COUNT],
        }

        impl NodeStats {
            /// Every value with its name. Dropped frames are listed under their
            /// [`WireError::name`].
            pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
                let own = [$((stringify!($name), self.$name),)*];
                let wire = WireError::ALL.iter().map(|e| (e.name(), self.wire_drops[e.index()]));
                own.into_iter().chain(wire)
            }
        }
    };
}

node_stats! {
    /// Datagrams received.
    frames_in,
    /// Bytes received.
    bytes_in,
    /// Datagrams sent.
    frames_out,
    /// Bytes sent.
    bytes_out,
    /// Frames sent only to acknowledge.
    ack_frames_out,
    /// Keepalives sent without content that needs an ack.
    heartbeats_out,
    /// Hellos sent.
    hellos_out,
    /// Hellos received.
    hellos_in,
    /// Rows received.
    rows_in,
    /// Received rows that raised a count.
    rows_raised,
    /// Rows sent, repeats included.
    rows_out,
    /// Rows sent again because their frame was lost.
    rows_resent,
    /// Rows sent on behalf of another origin over a broken link.
    rows_relayed,
    /// Rounds of forwarding, in each of which new counts go to a few random peers.
    spread_rounds,
    /// Packets encoded for rounds of forwarding, excluding repair replies.
    packets_built,
    /// Packets dropped because they expired, their receiver was unresponsive or its queue was full.
    packets_given_up,
    /// Rows of other origins put into packets.
    rows_forwarded,
    /// Updates dropped from a full forwarding queue, and left to the periodic comparison of
    /// digests.
    news_overflow,
    /// Rows sent in answer to a digest request, or in a snapshot.
    rows_repaired,
    /// Own rows published, to the dirty log or to forwarding.
    rows_published,
    /// Send rounds of urgent rows, which have too many new hits to wait for the periodic flush.
    rounds,
    /// Frames declared lost, by a gap in acks or by a timeout.
    frames_lost,
    /// Retransmission timeouts.
    rto_expired,
    /// Links that fell behind the dirty log and are repaired by digest.
    log_overruns,
    /// Digests received.
    digests_in,
    /// Digests sent.
    digests_out,
    /// Received digests that matched.
    digests_matched,
    /// Received digests that did not match.
    digests_mismatched,
    /// Mismatches not repaired because of backoff, a full store or queue, or an already queued
    /// repair.
    repairs_backed_off,
    /// Repairs started.
    repairs_started,
    /// Repair attempts that got no reply.
    repairs_timed_out,
    /// Digest requests received.
    requests_in,
    /// Digest requests sent.
    requests_out,
    /// Digest requests dropped because the link was serving too many, or because they asked for all
    /// origins of an epoch that is not held.
    requests_refused,
    /// "Not kept" answers received, by which a peer says that it lacks the requested rows.
    not_kept_in,
    /// "Not kept" answers sent.
    not_kept_out,
    /// Reset generations and flags sent, repeats included.
    registers_out,
    /// Received reset generations and flags that were newer than the known ones.
    registers_newer,
    /// Reset generations, flags and tombstones rejected for lack of capacity.
    refused_registers,
    /// Reset generations and flags held now.
    registers,
    /// Sections of later releases skipped.
    sections_unknown,
    /// Frames dropped because their session is not verified.
    drop_unproven,
    /// Rows of a limiter this member does not have.
    drop_unknown_limiter,
    /// Rows of an epoch that is over.
    drop_old_epoch,
    /// Rows of an epoch too far ahead.
    drop_future_epoch,
    /// Own counts for a limiter or epoch that is not accepted.
    drop_own,
    /// Cells dropped because a backward clock step put them in the future.
    void_cells,
    /// Counts refused, and cells evicted, because the cell store is full.
    refused_full,
    /// Counts refused because their origin used its share of a full store.
    refused_origin_share,
    /// Counts refused because too many origins are alive.
    refused_origins,
    /// Counts, or whole received sections, refused because too many epochs are alive.
    refused_shelves,
    /// Frames from unknown senders dropped because no provisional link was available.
    refused_provisional,
    /// Frames from unverified sessions dropped unread by the rate limit.
    refused_strangers,
    /// Addresses ignored because the peer set was too large.
    refused_peers,
    /// Replies to unverified sources withheld by the rate or size limit.
    refused_replies,
    /// Non-urgent rows sent early because they exceeded `cold_queue_rows`. Stays 0 if that is above
    /// 2,560, as it is by default, because the queue is flushed sooner.
    cold_overflow,
    /// Effects dropped because nobody polled them.
    effects_dropped,
    /// Times the cluster clock was stepped.
    clock_steps,
    /// Times the cluster clock was adjusted gradually.
    clock_slews,
    /// Cells held now, own and remote.
    cells,
    /// Most cells held at once.
    cells_max,
    /// Bytes the cell store holds now.
    cell_bytes,
    /// (limiter, epoch) pairs held now.
    shelves,
    /// Origins known now.
    origins,
    /// Peers up now.
    peers_up,
    /// Whether own rows are now sent by forwarding (1) or directly to every member (0).
    forwarding,
    /// Bytes that forwarding holds now, in updates, packets and queues.
    spread_bytes,
    /// Age now of the oldest published row that a live peer has not acknowledged, nanoseconds.
    staleness_ns,
}

impl NodeStats {
    /// Counts a dropped frame.
    pub(crate) fn drop_frame(&mut self, cause: WireError) {
        self.wire_drops[cause.index()] += 1;
    }

    /// Frames dropped for one cause.
    pub fn dropped(&self, cause: WireError) -> u64 {
        self.wire_drops[cause.index()]
    }
}

//! The limits and timings of the driver. Each kind of work has a budget per turn, so that a flood
//! of one kind cannot starve the others.

/// The table's poll interval after activity.
pub(crate) const POLL_MIN_NS: u64 = gabion_pipeline::wake::POLL_MIN_NS;
/// How much each sleep is shortened. tokio rounds timers up to whole milliseconds, so a 1 ms sleep
/// would otherwise last up to 2 ms.
pub(crate) const TIMER_EARLY_NS: u64 = 900_000;
/// If the next poll is due sooner than this, as in a burst, the loop blocks its thread instead of
/// using a timer.
pub(crate) const BURST_PAUSE_MAX_NS: u64 = 300_000;
/// One turn stops receiving once it has this many datagrams.
pub(crate) const RECEIVES_PER_TURN: usize = 256;
/// One turn stops sending once it has sent or dropped this many frames.
pub(crate) const SENDS_PER_TURN: usize = 512;
/// The most outputs of the node, such as warnings and clock corrections, that one turn handles.
pub(crate) const EFFECTS_PER_TURN: usize = 8_192;
/// The receive buffer per datagram. Frames have at most 1,200 bytes, or 1,500 in a later format.
/// Anything longer than this is truncated, and then rejected by the decoder.
pub(crate) const RECEIVE_BUFFER_BYTES: usize = 2_048;
/// The socket buffer requested in each direction. The kernel may grant less (`rmem_max`).
pub(crate) const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// First pause before a socket is bound again.
pub(crate) const REBIND_MIN_NS: u64 = 100_000_000;
/// Longest pause before a socket is bound again.
pub(crate) const REBIND_MAX_NS: u64 = 5_000_000_000;
/// How long the port must be in use before a fallback port is bound. This is longer than a reload,
/// in which one worker hands the port to another.
pub(crate) const FALLBACK_AFTER_NS: u64 = 2_000_000_000;
/// The interval between attempts to bind the configured port while on a fallback port.
///
/// It is short because, in an upgrade of nginx, the old instance vacates the port while it still
/// has requests in flight. The old instance must find the new one at that port before the new one
/// drops its record of those requests.
pub(crate) const FALLBACK_RETRY_NS: u64 = 50_000_000;
/// Consecutive send errors after which the socket is replaced.
pub(crate) const SEND_ERRORS_BEFORE_REBIND: u32 = 64;
/// The age from which a reader of the status gets a new snapshot.
pub(crate) const SNAPSHOT_EVERY_NS: u64 = 200_000_000;
/// Raises [`SNAPSHOT_EVERY_NS`] for very many rules, since a snapshot has an entry for each. With
/// 50,000 rules a snapshot is kept for 1 s.
pub(crate) const SNAPSHOT_PER_RULE_NS: u64 = 20_000;
/// The lowest rate at which the cluster clock is slewed (corrected gradually): 500 parts per
/// million.
pub(crate) const SLEW_PPM: u64 = 500;
/// How long the last frames may take to send at a shutdown or reload.
pub(crate) const LAST_FRAMES_NS: u64 = 50_000_000;
/// First pause before a loop that panicked is started again.
pub(crate) const RESTART_MIN_NS: u64 = 100_000_000;
/// Longest pause before a loop that panicked is started again.
pub(crate) const RESTART_MAX_NS: u64 = 5_000_000_000;
/// The capacity of the control command queue; further senders wait. Also the most key resets that
/// can wait for catch-up; further ones fail.
pub(crate) const COMMANDS_WAITING: usize = 64;
/// The most control commands that one turn executes.
pub(crate) const COMMANDS_PER_TURN: usize = 64;
/// How long a leaving member waits at most for its counts to be acknowledged.
pub(crate) const HAND_OVER_MAX_NS: u64 = 5_000_000_000;
/// An offset between cluster time and the host's clock beyond this is logged.
pub(crate) const CLOCK_OFFSET_WARN_NS: u64 = 1_000_000_000;
/// How often a warning about a lasting condition is repeated.
pub const WARN_EVERY_NS: u64 = 60_000_000_000;

//! The lab's bounds and intervals, with units in their names.

use std::time::Duration;

/// Most members of one lab: their addresses are one `/24`.
pub const MEMBERS_MAX: usize = 32;
/// Longest time that one scenario may take.
pub const SCENARIO_S_MAX: u64 = 240;
/// The deadline for a member to start, connect or converge.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Workers of an nginx member.
pub const NGINX_WORKERS: usize = 2;
/// The polling interval of waits.
pub const LOOK_EVERY: Duration = Duration::from_millis(5);
/// How long one call may take. A member still counts a call that the client gave up on, which
/// falsifies the totals, so this must outlast a busy machine.
pub const CALL_TIMEOUT: Duration = PATIENCE;
/// Resident memory that a member may reach: table (8 MiB), cells, connections and the program.
pub const MEMBER_RSS_BYTES_MAX: u64 = 128 << 20;
/// Seconds that must remain of the day when a scenario with daily limits starts.
pub const DAY_ROOM_S: u64 = 180;
/// Frames that wait in one direction of a relayed link; more are dropped and counted.
pub const RELAY_QUEUE_FRAMES: usize = 4_096;
/// Frames that a relayed link keeps for replaying, per direction.
pub const RELAY_CAPTURE_FRAMES: usize = 256;
/// Allowed over-admission of a shared limit, in parts per thousand. At least one hit per member is
/// allowed.
pub const OVER_PER_MILLE: u64 = 10;
/// Longest time for counts to converge after a partition heals.
pub const HEAL_MAX: Duration = Duration::from_secs(10);
/// Datagrams per second of the storm of garbage.
pub const STORM_PER_S: u64 = 50_000;
/// How long the storm lasts.
pub const STORM: Duration = Duration::from_secs(5);
/// Most UDP payload bytes per second in each direction of an idle link.
pub const IDLE_BYTES_PER_S_MAX: u64 = 200;

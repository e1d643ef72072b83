//! The public paths of release 0.1.0. `tools/test` compiles this file against the current crates.
#![allow(unused_imports, deprecated)]

#[rustfmt::skip]
const _: () = {
    { use gabion_admit::{Crowd, GcraPlan, Outcome, Pacing, Plan, Reading, Refusal, Verdict,
        WindowPlan, retry_after_seconds}; }
    { use gabion_admit::headers::{Families, RuleText, Send, Shown, headers}; }
    { use gabion_admit::limits::{BUCKETS_MAX, CLOSED_BUCKETS_MAX, FOLD_SLACK_NS, HEADER_BYTES_MAX,
        SECOND_NS, SLICE_SHIFT_MAX, SLICE_SHIFT_MIN, TICK_FINEST_SHIFT, TICK_SHIFT_MAX}; }
    { use gabion_bench::{BenchError}; }
    { use gabion_bench::core::{CoreOptions, run}; }
    { use gabion_bench::core::decision::{hash_work, loop_work, measure, measure_hash,
        measure_rejection}; }
    { use gabion_bench::core::frames::{measure, measure_times}; }
    { use gabion_bench::core::garbage::{measure, work}; }
    { use gabion_bench::core::keys::{KeysResult, Times, measure, work}; }
    { use gabion_bench::core::mesh::{measure}; }
    { use gabion_bench::gossip::{PaceWord, Scenario, run, scenarios}; }
    { use gabion_bench::limits::{ARRIVAL_PATIENCE, BLOCKS, BLOCK_DECISIONS,
        CLUSTER_ADMITTED_MIN_PERCENT, CLUSTER_LIMIT, CLUSTER_LOADS, CLUSTER_LOAD_S, CLUSTER_MEMBERS,
        COLD_HITS, COLD_MS_MAX, COUNTED_DECISIONS, DECISION_INSTRUCTIONS_MAX, ECHO_RATIO_MANY_MIN,
        ECHO_RATIO_MIN, EXACT_CALLS, EXACT_CLIENTS, EXACT_LIMIT, EXACT_ROOM_S, EXACT_TIMES,
        FEW_KEYS, HOT_HITS, HOT_KEY_RATIO_MIN, HOT_KEY_WORKERS, HOT_P99_MS_MAX, HOT_PAUSE,
        IDLE_BYTES_PER_S_MAX, IDLE_WATCH, LONE_ROW_BYTES_MAX, MANY_KEYS, MANY_KEYS_P99_RATIO_MAX,
        MANY_KEYS_RSS_BYTES_MAX, MANY_RULES, MANY_RULES_COST_MAX, MESH_MEMBERS, NGINX_CONNECTIONS,
        NGINX_COUNTED_REQUESTS, NGINX_EXACT_REQUESTS, NGINX_EXACT_SECONDS,
        NGINX_FOUR_RULES_RATIO_MIN, NGINX_ONE_RULE_RATIO_MIN, NGINX_REJECTION_RATIO_MIN,
        NGINX_REQUEST_INSTRUCTIONS_MAX, NGINX_TO_LIMIT_REQ_RATIO_MIN, NGINX_TURNS, P99_RATIO_MAX,
        PACED_CONCURRENCY, PACED_KEYS, PACED_ROUND, PACED_ROUNDS, RATIO_CONNECTIONS, RATIO_ROUND,
        RATIO_ROUNDS, RATIO_STREAMS, REFERENCE_P99_MAX, REFERENCE_RATIO_MIN, REFERENCE_ROUNDS,
        REFERENCE_STARTS, RELOADS, RELOAD_ANSWER_MS_MAX, RELOAD_CLIENTS, RELOAD_MS_MAX,
        RELOAD_PAUSE, ROWS_PER_100_KEYS, ROW_BYTES_MAX}; }
    { use gabion_bench::nginx::{NginxOptions, run}; }
    { use gabion_bench::report::{Bar, Figure, Report, percentile}; }
    { use gabion_bench::served::{ServedOptions, run}; }
    { use gabion_bench::served::cluster::{measure, measure_of}; }
    { use gabion_bench::served::echo::{serve}; }
    { use gabion_bench::served::exact::{measure}; }
    { use gabion_bench::served::ratio::{many, matched, one}; }
    { use gabion_bench::served::reload::{measure}; }
    { use gabion_bench::served::versus::{Programs, measure}; }
    { use gabion_netlab::{LabError}; }
    { use gabion_netlab::checks::{Checks, End, Line}; }
    { use gabion_netlab::command::{Common, Outcomes, cannot_run, run}; }
    { use gabion_netlab::error::{LabError}; }
    { use gabion_netlab::lab::{Lab, LabSpec, Loader, Programs, most_admitted, one, rule, until}; }
    { use gabion_netlab::limits::{CALL_TIMEOUT, DAY_ROOM_S, HEAL_MAX, IDLE_BYTES_PER_S_MAX,
        LOOK_EVERY, MEMBERS_MAX, MEMBER_RSS_BYTES_MAX, NGINX_WORKERS, OVER_PER_MILLE, PATIENCE,
        RELAY_CAPTURE_FRAMES, RELAY_QUEUE_FRAMES, SCENARIO_S_MAX, STORM, STORM_PER_S}; }
    { use gabion_netlab::member::{DOMAIN, Door, Member, MemberSpec, Pod, Usage, target}; }
    { use gabion_netlab::net::{Fault, GOSSIP_PORT, LAB_ADDRESS, Net, address, cut, namespace}; }
    { use gabion_netlab::nginx::{NginxPrograms}; }
    { use gabion_netlab::relay::{LinkFaults, Relay, RelayCounts}; }
    { use gabion_netlab::scenarios::{ALL, Scenario, run}; }
    { use gabion_netlab::storm::{blow}; }
    { use gabion_sim::{Answer, Report, Violation, World, ms}; }
    { use gabion_sim::clock::{Clock, ClockFault, WORLD_UNIX_NS}; }
    { use gabion_sim::config::{Arrival, Fault, Keys, Load, MS, Plant, SECOND, SimRule, TABLE_BYTES,
        Target, WorldConfig}; }
    { use gabion_sim::flock::{Cost, Flock, Work, measure}; }
    { use gabion_sim::live::{BURST_MOST, Burst, DONE_MOST, Live, LiveError, RATE_MOST,
        ROUND_MOST_NS}; }
    { use gabion_sim::mem::{SimMem}; }
    { use gabion_sim::member::{Identity, Member, SimTable, Start, address, key, make_node,
        make_table, sub_specs}; }
    { use gabion_sim::network::{CALM, Copy, Delay, LinkDelay, Network, NetworkFault, NetworkStats};
        }
    { use gabion_sim::orders::{Order}; }
    { use gabion_sim::record::{FRAMES_MOST, Fate, FrameRecord, MERGES_MOST, MergeRecord,
        OBJECTIONS_MOST, Recorder, Sent, Tally}; }
    { use gabion_sim::rng::{Rng, Zipf, mix}; }
    { use gabion_sim::run::{TWICE_ONE_IN, run, run_caught, run_seed, run_twice, run_watched}; }
    { use gabion_sim::scenario::{MAX_MEMBERS, MAX_RULES, MAX_TABLE_BYTES, MAX_TIME_NS,
        ScenarioError, parse, read, text, validate, write}; }
    { use gabion_sim::shrink::{Shrunk, TRIES, shrink}; }
    { use gabion_sim::swarm::{bucket, fixed, sliding, world}; }
    { use gabion_sim::trace::{Trace}; }
    { use gabion_sim::truth::{EpochTruth, Life, Truth}; }
    { use gabion_table::{Carried, Charge, Decision, DirtyRow, FailOpen, Fault, Forget, Geometry,
        Mem, Occupancy, Publish, RawMem, RowState, RowView, SubSpec, Table, TableError, TableSpec,
        TableStats, carry}; }
    { use gabion_table::limits::{CARRY_ROWS_PER_PAUSE, CHARGES_MAX, CLAIM_ATTEMPTS_MAX,
        CLAIM_STALE_NS, CLOCK_SLACK_NS, DOORKEEPER_SHARE, EXPORT_LOOKBACK_NS, FIRST_SET_FILL_WAYS,
        HEAD_AHEAD_EPOCHS_MIN, HEAD_AHEAD_NS, HUGE_FROM_BYTES, LARGE_FROM_ROWS, NOW_MAX_NS,
        OPEN_LIMIT, REMOTE_AHEAD_EPOCHS_GCRA_MAX, REMOTE_AHEAD_EPOCHS_MAX, REMOTE_GRACE_EPOCHS,
        RULES_MAX, SCRUB_AGE_EPOCHS, SETS_MAX, SLOTS_PERCENT, STAMP_SHIFT, WAYS}; }
    { use gabion_discovery::{DiscoveryError, DnsPeers, FilePeers, Health, HealthView,
        KubernetesPeers, MergedPeers, PeerDiscovery, PeerSet, PeerStream, Report, SelfAddress,
        StaticPeers, WithoutSelf}; }
    { use gabion_discovery::kubernetes::{GossipPort, KubernetesPeers, Place, ServiceName, Watched,
        namespace}; }
    { use gabion_discovery::limits::{DNS_MAX_REFRESH_MS, DNS_MAX_RETRY_MS, DNS_MIN_REFRESH_MS,
        DNS_MIN_RETRY_MS, DNS_NEGATIVE_GRACE_MS, DNS_QUERY_TIMEOUT_MS, DNS_RESOLVE_TIMEOUT_MS,
        FILE_POLL_MS, FILE_SETTLE_MS, FILE_UNFINISHED_MS, KUBE_ANSWER_MS, KUBE_CONNECT_MS,
        KUBE_FAILURES_BEFORE_ANEW, KUBE_KEEPALIVE_MS, KUBE_MAX_EVENT_BYTES, KUBE_MAX_LIST_BYTES,
        KUBE_MAX_RETRY_AFTER_MS, KUBE_MAX_RETRY_MS, KUBE_MIN_RETRY_MS, KUBE_SHORT_WATCH_MS,
        KUBE_SILENCE_MS, KUBE_WATCH_S, MAX_FILE_BYTES, MAX_NAMESPACES, MAX_PEERS, MAX_SERVICES,
        MAX_TEXT_CHARS, REPORT_ADVICE_AGAIN_MS, REPORT_AGAIN_MS}; }
    { use gabion_driver::{ClusterClock, ClusterId, ClusterIdError, DriverConfig, DriverError,
        DriverHandle, DriverSnapshot, DriverStats, Next, OrderError, Registers, Replacer, RuleName,
        RuleNames, StandingOrders, bound_json, monotonic_ns, node_id_from_seed, random_incarnation,
        random_node_id, spawn, spawn_replaceable, unpacked, wall_clock_ns}; }
    { use gabion_driver::limits::{BURST_PAUSE_MAX_NS, EFFECTS_PER_TURN, FAREWELL_NS,
        ORDERS_PER_TURN, ORDERS_WAITING, POLL_MAX_NS, POLL_MIN_NS, REBIND_MAX_NS, REBIND_MIN_NS,
        RECEIVES_PER_TURN, RECEIVE_BUFFER_BYTES, RESTART_MAX_NS, RESTART_MIN_NS, SENDS_PER_TURN,
        SEND_ERRORS_BEFORE_REBIND, SLEW_PPM, SNAPSHOT_EVERY_NS, SOCKET_BUFFER_BYTES,
        STAND_IN_AFTER_NS, STAND_IN_LOOK_NS, TIMER_EARLY_NS}; }
    { use gabion_server::{Counters}; }
    { use gabion_server::admin::{Guard, router}; }
    { use gabion_server::cli::{Arguments, Member, VERSION, main}; }
    { use gabion_server::cli::check::{Check}; }
    { use gabion_server::cli::client::{ClientError, Target, escaped}; }
    { use gabion_server::cli::explain::{Explain}; }
    { use gabion_server::cli::top::{Top}; }
    { use gabion_server::codec::{SmallCodec, SmallEncoder}; }
    { use gabion_server::config::{AdminToken, Answers, Bind, Config, ConfigError, Directory,
        Discovery, Gossip, Kubernetes, Log, LogFormat, Observe, Reading, Runtime, Server, Storage,
        Tls, Traces, Variables, When, read_directory}; }
    { use gabion_server::encode::{Encode}; }
    { use gabion_server::engine::{Engine}; }
    { use gabion_server::engine::explain::{BoundOf, explain, parse_descriptor}; }
    { use gabion_server::json::{router}; }
    { use gabion_server::limits::{ACCEPT_PAUSE, ADMIN_CONNECTIONS, ADMIN_IDLE, BACKLOG,
        CALL_BUFFER_BYTES, CALL_YIELD_BYTES, CERTIFICATE_BYTES, CERTIFICATE_LOOK, CERTIFICATE_WARN,
        CERTIFICATE_WARN_EVERY, CHANGES_LOGGED, CHARGES_MAX, CONFIG_BYTES, CONNECTIONS_DEFAULT,
        CONNECTIONS_MAX, CONNECTION_TIME_MAX_NS, CONNECTION_TIME_MIN_NS, DENIALS_DEFAULT,
        DENIALS_MAX, DENIALS_QUEUED, DESCRIPTORS_DEFAULT, DESCRIPTORS_MAX, DESCRIPTOR_BYTES_DEFAULT,
        DESCRIPTOR_BYTES_MAX, DRAIN_DEFAULT, DRAIN_MAX, ENTRIES_MAX, ENVOY_IDLE, FAULTY_STREAMS,
        FILL_ROWS_A_SCRAPE, FIRST_WORD, GOSSIP_REST, HEADER_BYTES_DEFAULT, HEADER_BYTES_MAX,
        KEEPALIVE_ANSWER, KEEPALIVE_EVERY, KEYS_PER_RULE, KEYS_SHOWN, KEY_BYTES_DEFAULT, KEY_RULES,
        KEY_SAMPLES_QUEUED, LABEL_BYTES, LOG_KINDS, LOG_MESSAGES_PER_WINDOW, LOG_WINDOW,
        OVERRIDES_DEFAULT, OVERRIDES_MAX, OVERRIDE_BYTES, OVERRIDE_TABLE_PART, PEER_SERIES_MAX,
        READY_AT_LATEST, REFERENCE_DEPTH, REFERENCE_FILES, REQUEST_BYTES_DEFAULT, REQUEST_BYTES_MAX,
        RESET_STREAMS, RULE_SERIES_DEFAULT, RULE_SERIES_MAX, SAMPLE_DEFAULT, SAMPLE_MAX,
        SECRET_BYTES, SOCKET_MODE_DEFAULT, SOCKET_PATH_BYTES, STREAMS_DEFAULT, STREAMS_MAX,
        SWITCH_PATIENCE, TABLE_BYTES_DEFAULT, TABLE_BYTES_MAX, TABLE_BYTES_MIN, TOKEN_BYTES_MIN,
        TRACE_EXPORT_EVERY, TRACE_EXPORT_PATIENCE, TRACE_SAMPLE_DEFAULT, VALUE_SERIES_DEFAULT,
        VALUE_SERIES_MAX, WATCHED_FILES, WATCH_EMPTY_LOOKS, WATCH_EVERY, WRITE_TIMEOUT}; }
    { use gabion_server::logging::{start}; }
    { use gabion_server::member::{Addresses, Member, ReloadRecord, StartError, State}; }
    { use gabion_server::net::{Bounds, Events, Gate, SocketFile, View, Visitor}; }
    { use gabion_server::observe::{BOUNDS_NS, Call, Counted, DRAIN_EVERY, Gate, HALF_LIFE_S, KeyUse,
        Latency, Observer, OwnWords, Seen, Take, TopKeys, Traces, Values, Verdict, Watch}; }
    { use gabion_server::orders::{Board, FlagState, Known, OrderFailure, Reset, flags,
        reset_limiter, set_flag}; }
    { use gabion_server::overrides::{DOMAIN, UNITS, cardinality, limiter_specs, name, pump_specs,
        table_specs, unit_named}; }
    { use gabion_server::policy::{Policy, PolicyParts}; }
    { use gabion_server::protocol::{Code, DescriptorStatus, Entry, FILE_DESCRIPTORS, HeaderValue,
        RateLimit, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, RateLimitResponse,
        RateLimitService, RateLimitServiceClient, RateLimitServiceServer, RateLimitUnit,
        SERVICE_NAME, Unit, descriptor, request}; }
    { use gabion_server::reload::{Applied, Change, Counts, Load, Origin, Outcome, Reloads, What,
        changes, start}; }
    { use gabion_server::server::{ServeError, grpc_server, run}; }
    { use gabion_server::service::{Service}; }
    { use gabion_server::snapshot::{of}; }
    { use gabion_server::systemd::{keep_alive, ready, reloading, stopping}; }
    { use gabion_server::tally::{Cause, Count, LEFT_OUT, NEAR_LIMIT_PERCENT, RuleCounts, RuleTally,
        Said, Tally, is_near}; }
    { use gabion_server::tls::{GRPC, HTTP, Source, TlsError, TlsFile, check}; }
    { use gabion_loader::cli::{ArgumentError, ArrivalsWord, Cli, Command, Common, HitsOn}; }
    { use gabion_loader::client::{Client, Outcome}; }
    { use gabion_loader::limits::{DEFAULT_CONCURRENCY, DEFAULT_TIMEOUT_MS, HISTOGRAM_DIGITS,
        LATE_NS, MAX_BODY_BYTES, MAX_CONCURRENCY, MAX_CONNECTIONS, MAX_DESCRIPTORS, MAX_DURATION_S,
        MAX_ERROR_KINDS, MAX_LATENCY_NS, MAX_RATE_PER_S, MAX_TARGETS, MAX_TENANTS, MAX_WAITING,
        MAX_WEIGHT, MAX_ZIPF_KEYS, PROGRESS_LOG_MS, PROGRESS_TTY_MS}; }
    { use gabion_loader::local::{LocalError, RunDir, source_root}; }
    { use gabion_loader::local::envoy::{Envoy, Timeouts, find, patient, render, start, start_text};
        }
    { use gabion_loader::local::http::{Reply, get, get_json}; }
    { use gabion_loader::local::member::{ClusterSpec, Member, free_udp_ports, start_cluster,
        start_member}; }
    { use gabion_loader::local::nginx::{Nginx, NginxSpec, free_tcp_port}; }
    { use gabion_loader::local::process::{Process, without_settings}; }
    { use gabion_loader::local::upstream::{Upstream}; }
    { use gabion_loader::mix::{Draw, Mix, MixError, MixSpec, SplitMix64, Tenant}; }
    { use gabion_loader::progress::{Progress, line, show}; }
    { use gabion_loader::report::{Latencies, Recorder, Report, Summary, TargetReport}; }
    { use gabion_loader::rls::{CODE_OK, CODE_OVER_LIMIT, Descriptor, DescriptorStatus, Entry,
        RateLimitRequest, RateLimitResponse, UInt64Value, should_rate_limit, status_kind}; }
    { use gabion_loader::run::{Live, Plan, RunError, run}; }
    { use gabion_loader::schedule::{Arrivals, Moments, Schedule, ScheduleError}; }
    { use gabion_loader::target::{Rotation, Target, TargetError}; }
    { use gabion_loader::template::{DescriptorTemplate, HitsField, Shape, Template, TemplateError};
        }
    { use gabion_nginx::answer::{Answer, Ask, Asks, Status, charge_late, decide, stat_of}; }
    { use gabion_nginx::board::{Board, Posted}; }
    { use gabion_nginx::catalog::{Bound, Catalog, FlagPlace, SourceText, ZonePlan}; }
    { use gabion_nginx::error::{ConfError}; }
    { use gabion_nginx::flavour::{Flavour, configured, mismatch, of}; }
    { use gabion_nginx::gossip::{Leader, Part, Say, Stop, shared_hasher}; }
    { use gabion_nginx::lease::{Lease, Step, release, step, tick_of}; }
    { use gabion_nginx::level::{DIRECTIVES, Domain, Level, Names, Severity}; }
    { use gabion_nginx::limits::{BINDINGS_MAX, BINDS_MAX, BOARD_BYTES_MAX, BOARD_BYTES_MIN,
        BODY_TYPE_DEFAULT, DESCRIPTOR_BYTES_DEFAULT, DESCRIPTOR_BYTES_MAX, KEY_BYTES_DEFAULT,
        KEY_FILE_BYTES_MAX, LEASE_LOOK_MS, LEASE_TERM_TICKS, LEASE_TICK_MS, LEAVE_PATIENCE_MS,
        LOGGED_VALUE_BYTES_MAX, LOG_EVERY_S, PEER_SERIES_MAX, POST_EVERY_MS, REJECT_STATUS_DEFAULT,
        RETRY_AFTER_FAILURE_MS, RULES_FILE_BYTES_MAX, RULES_MAX, RULES_PER_REQUEST_MAX,
        RULE_SERIES_MAX, STAT_SLOTS, ZONES_MAX, ZONE_BYTES_MAX, ZONE_BYTES_MIN}; }
    { use gabion_nginx::lines::{fields}; }
    { use gabion_nginx::orders::{NamedZone, Names, carry, standing, switches}; }
    { use gabion_nginx::prometheus::{page}; }
    { use gabion_nginx::report::{View}; }
    { use gabion_nginx::settings::{Bind, DIRECTIVES, Kubernetes, Named, Settings, ZoneWords}; }
    { use gabion_nginx::truth::{is_true}; }
    { use gabion_nginx::words::{Binding, DOMAIN_DEFAULT, RuleWords, SETTINGS, rule_words,
        variables}; }
    { use gabion_nginx::zone::{FLAGS_OF_RULE, HEADER_WORDS, Kept, STATS, Stat, Zone, ZoneError,
        words_before_table}; }
    { use gabion_node::{Bounds, Config, Differences, Effect, Fanout, Input, LimiterSpec, Node,
        NodeStats, Note, Now, OrderError, PeerView, REST_TURN_NS, Reach, Refused, RuleBound,
        Standing, Tunables, bound_at_rest_hits, share_hits}; }
    { use gabion_node::limits::{ACK_EVERY_FRAMES, AUTO_MEMBERS, COLD_EARLY_NS, FUTURE_EPOCHS_MAX,
        Fanout, GRACE_EPOCHS, MAX_DIFFERENCES, MAX_ERAS, MAX_FLAGS, MAX_IN_FLIGHT, MAX_LIMITERS,
        MAX_PEERS, STRANGER_FRAMES_PER_S, STRANGER_SOURCES, Tunables, UNLISTED_FRAMES_PER_S,
        UNPROVEN_REPLY_FACTOR}; }
    { use gabion_pump::{Counters, Joined, Pump, PumpStats, Tunables, Turn}; }
    { use gabion_pump::limits::{BASES_MAX, CLOCK_JUMP_NS, CROWD_EVERY_NS, DIRTY_ROWS_PER_TURN,
        EARLY_MAX, EFFECTS_PER_TURN, EPOCH_BITS, HANDED_ON_MAX, PAUSE_BURST_NS, PAUSE_BUSY_NS,
        PAUSE_IDLE_MAX_NS, SCRUB_PASSES_PER_WRAP, SCRUB_PERIOD_NS, SCRUB_ROWS_PER_TURN, Tunables}; }
    { use gabion_rule::{Algorithm, Alternative, Applies, Aside, Behind, ChargeAfter, Clause,
        Context, Counted, CounterIdentity, Denial, DescriptorPattern, DescriptorSpec, Dropped,
        DurationText, Entries, Fallback, Flag, FlagIdx, FlagStates, Key, KeyEntries, KeyHasher,
        LimitDigest, LogLine, LogValues, MAX_MATCHED_RULES, MatchReport, Matches, Matching, Miss,
        Mode, Notice, NoticeKind, Order, Orders, OverrideUnit, Pace, Place, Rate, Rule, RuleError,
        RuleIdx, RuleSpec, RuleTable, Share, ShareError, Sliding, Switch, Test, Tier, Tiers,
        TiersSpec, ValuePattern, Values, applied, concerns, flag_name, limiter_name,
        parse_duration_ns, without_query}; }
    { use gabion_rule::attributes::{Attribute, AttributeRef, Attributes, BoundAttributes,
        Derivation, Found, Glob, LookupTable, Networks, Resolver, Source, SourceNames}; }
    { use gabion_rule::limits::{DEFAULT_ERROR_BUDGET_PPM, MAX_ALIAS_BYTES, MAX_ALIAS_NODES,
        MAX_ALTERNATIVES, MAX_CLAUSES, MAX_CONTENT_TYPE_BYTES, MAX_DERIVED_ATTRIBUTES,
        MAX_DESCRIPTOR_ENTRIES, MAX_DOCUMENT_BYTES, MAX_DOCUMENT_DEPTH, MAX_DOCUMENT_NODES,
        MAX_ERROR_BUDGET_PPM, MAX_FLAGS, MAX_FORWARDED_BYTES, MAX_FORWARDED_HOPS,
        MAX_HITS_PER_SECOND, MAX_KNOWN, MAX_LIVE_BUCKETS, MAX_LOG_FIELDS, MAX_LOG_MESSAGE_BYTES,
        MAX_LOG_NAME_BYTES, MAX_LOOKUP_VALUES, MAX_MATCHED_RULES, MAX_NAME_BYTES, MAX_NETWORKS,
        MAX_NEVER_MATCH_COMPARISONS, MAX_PATTERNS, MAX_RATE_DIGITS, MAX_RAW_BODY_BYTES,
        MAX_RAW_HEADERS, MAX_RAW_HEADER_BYTES, MAX_REPLACED, MAX_REPORTED_ERRORS, MAX_REQUEST_RULES,
        MAX_RULES, MAX_SIGNATURES_PER_GROUP, MAX_SOURCE_ATTRIBUTES, MAX_STANDING, MAX_TIERS,
        MAX_WINDOW_NS, MIN_BUCKET_NS, MIN_TOKEN_EPOCH_NS}; }
    { use gabion_rule::policy::{FlagSpec, MapReader, Policy, PolicyError, Problems,
        attributes_to_yaml, declared, flags_to_yaml, parse_file, parse_limits, policy_to_yaml,
        read_limits, to_yaml}; }
    { use gabion_rule::policy::toml::{is_quoted, parse}; }
    { use gabion_rule::policy::yaml::{Entry, Node, Pos, Value, nearest, parse, parse_bytes}; }
    { use gabion_rule::reference::{Options, SourceFile, read}; }
    { use gabion_rule::registry::{DOMAIN, parse}; }
    { use gabion_wire::{Ack, Auth, Digest, DigestRequest, EraEntry, EraIter, FLAG_INTRODUCTION,
        FLAG_SIGNED, FLAG_SPARSE, FLAG_WANT_ACK, FlagEntry, FlagIter, Frame, FrameWriter, Header,
        Heard, Hello, IdIter, KeyFileError, KeyRing, LimitEntry, LimitsIter, MAX_FRAME_BYTES,
        NotKept, Origin, Receiver, ReplayWindow, Row, Rows, RowsIter, RowsWriter, Scope, Section,
        SectionKind, Sections, SeqWindow, Spread, SpreadCounts, SpreadKeys, SpreadRow, SumIter,
        VERSION, WholeDigest, WireError, WriteError, decode, encode_spread, origin_weight,
        partition_of, peek_header, row_digest}; }
    { use gabion_wire::limits::{ACK_BITS, HEADER_FIXED_BYTES, KEY_BYTES, MAC_BYTES, MAX_EPOCH,
        MAX_FLAG_PERCENT, MAX_FLAG_VERSION, MAX_FRAME_BYTES, MAX_KEYS, MAX_KEY_BYTES,
        MAX_PARTITIONS_LOG2, MAX_PLACE, MAX_SECTIONS_PER_FRAME, MAX_SENT_AT_US, MAX_SEQ,
        MIN_FRAME_BYTES, MIN_KEY_BYTES, REPLAY_WINDOW_FRAMES, TRAILER_BYTES}; }
};

fn main() {}

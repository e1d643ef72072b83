//! The JSON keys, metrics and labels of release 0.1.0, each listed after its `parent:`.

pub(crate) const BOTH: &str = "
label.direction: gabion_gossip_bytes_total gabion_gossip_frames_total gabion_gossip_rows_total
label.domain: gabion_rule_over_admission_bound_hits gabion_rule_staleness_seconds
label.event: gabion_gossip_events_total
label.part: gabion_gossip_events_total
label.peer: gabion_peer_clock_offset_seconds gabion_peer_round_trip_seconds
  gabion_peer_silent_seconds gabion_peer_staleness_seconds gabion_peer_up
label.rule: gabion_rule_over_admission_bound_hits gabion_rule_staleness_seconds
label.source: gabion_discovery_peers
metrics: gabion_clock_correction_seconds gabion_discovery_age_seconds gabion_discovery_errors_total
  gabion_gossip_cell_bytes gabion_gossip_cells gabion_gossip_configured gabion_gossip_epochs
  gabion_gossip_origins gabion_gossip_peers_discovered gabion_gossip_peers_known
  gabion_gossip_peers_unreachable gabion_gossip_peers_up gabion_gossip_peers_without_series
  gabion_gossip_staleness_seconds gabion_gossip_up gabion_rules_sharing_a_series
status: flags gossip
status.flags: by default name value
status.gossip: bound clock_correction_ns differences discovered_peers discovery driver_counters
  incarnation members node node_counters peers peers_left_off pump_counters receive_buffer_bytes
  running send_buffer_bytes session stands_in_for unreachable_peers
status.gossip.differences: digest peer peer_digest peer_node rule
status.gossip.discovery: age_s errors peers source
status.gossip.driver_counters: bind_failures binds discovery_ended notes peer_sets receive_errors
  received received_bytes restarts send_errors send_waits sent sent_bytes socket_errors turns
status.gossip.node_counters: ack_frames_out bad_count bad_epoch bad_header bad_mac bad_origin
  bad_section bad_varint bad_version bytes_in bytes_out cell_bytes cells cells_max clock_slews
  clock_steps cold_overflow digests_in digests_matched digests_mismatched digests_out
  drop_future_epoch drop_old_epoch drop_own drop_unknown_limiter drop_unproven effects_dropped
  empty_section forwarding frames_in frames_lost frames_out heartbeats_out hellos_in hellos_out
  log_overruns update_overflow not_introduced not_kept_in not_kept_out not_signed origins
  other_session own_node packets_built packets_given_up peers_up refused_full refused_origin_share
  refused_origins refused_peers refused_provisional refused_registers refused_replies refused_epochs
  refused_unknown_senders registers registers_newer registers_out repairs_backed_off repairs_started
  repairs_timed_out replayed requests_in requests_out requests_refused rounds rows_forwarded rows_in
  rows_out rows_published rows_raised rows_relayed rows_repaired rows_resent rto_expired
  section_overrun sections_unknown epochs forwarding_bytes forwarding_rounds staleness_ns too_long
  too_many_sections too_old too_short unexpected_signature unknown_flag unknown_key unknown_source
  void_cells wrong_cluster
status.gossip.peers: address backlog clock_offset_ns configured differences_left_off
  frames_in_flight hears_us incarnation last_heard_ms_ago node rtt_ns rules_not_here staleness_ns up
status.gossip.pump_counters: bases_refused bases_set early_kept early_refused remote_claims
  remote_claims_refused remote_left rows_adopted scrub_found scrub_passes shrunk_counts
";

pub(crate) const GABIOND: &str = "
explain: answer descriptors domain
explain.answer: code headers
explain.descriptors: descriptor rules
explain.descriptors.rules: applies as counts_by hits key limit on_share over_admission remaining
  reset_seconds rule tier_by used verdict
explain.descriptors.rules.over_admission: bound_hits held_back_hits staleness_ns under_way_hits
  unreachable_hits
flags: by default name set value
keys: half_life_s rules sample_every values
keys.rules: domain keys keys_held rule
keys.rules.keys: hits hits_error key limit over_limit used
label.arch: gabion_build_info
label.cause: gabion_fail_open_total gabion_gossip_frames_dropped_total
  gabion_gossip_rows_dropped_total
label.code: gabion_grpc_requests_total
label.decision: gabion_requests_total
label.domain: gabion_rule_allowed_total gabion_rule_capacity_keys gabion_rule_denied_total
  gabion_rule_dry_run_denied_total gabion_rule_error_budget_ratio gabion_rule_hits_total
  gabion_rule_left_out_total gabion_rule_limit_hits gabion_rule_live_keys
  gabion_rule_near_limit_total gabion_rule_value_allowed_total gabion_rule_value_denied_total
  gabion_rule_value_dry_run_denied_total gabion_rule_value_hits_total
  gabion_rule_value_near_limit_total
label.event: gabion_port_events_total
label.flag: gabion_flag_ratio
label.kind: gabion_clock_changes_total gabion_gossip_errors_total
label.le: gabion_decision_duration_seconds_bucket
label.log: gabion_denials_total
label.peer: gabion_peer_backlog_rows
label.port: gabion_port_connections gabion_port_connections_max gabion_port_events_total
label.profile: gabion_build_info
label.result: gabion_config_reloads_total
label.rule: gabion_rule_allowed_total gabion_rule_capacity_keys gabion_rule_denied_total
  gabion_rule_dry_run_denied_total gabion_rule_error_budget_ratio gabion_rule_hits_total
  gabion_rule_left_out_total gabion_rule_limit_hits gabion_rule_live_keys
  gabion_rule_near_limit_total gabion_rule_value_allowed_total gabion_rule_value_denied_total
  gabion_rule_value_dry_run_denied_total gabion_rule_value_hits_total
  gabion_rule_value_near_limit_total
label.state: gabion_state
label.values: gabion_rule_value_allowed_total gabion_rule_value_denied_total
  gabion_rule_value_dry_run_denied_total gabion_rule_value_hits_total
  gabion_rule_value_near_limit_total
label.version: gabion_build_info
label.why: gabion_rule_left_out_total
metrics: gabion_config_last_reload_successful gabion_decision_duration_seconds
  gabion_decision_sample_every gabion_descriptors_total gabion_gossip_frames_lost_total
  gabion_gossip_peers_deaf gabion_gossip_registers gabion_gossip_rows_resent_total
  gabion_key_samples_dropped_total gabion_keys_held gabion_rules gabion_table_bad_clock_total
  gabion_table_claims_total gabion_table_doorkeeper_hits_total gabion_table_evicted_exhausted_total
  gabion_table_evicted_hits_total gabion_table_evicted_rows_total gabion_table_full_admits_total
  gabion_table_live_rows gabion_table_phantom_hits_total gabion_table_remarked_total
  gabion_table_rows gabion_table_scrubbed_total gabion_table_share_denials_total
  gabion_table_takeovers_total gabion_table_unknown_rules_total gabion_table_void_epochs_total
  gabion_table_withdrawals_total gabion_tls_certificate_expiry_timestamp_seconds
  gabion_tls_refusals_total gabion_tls_reloads_total gabion_unmatched_descriptors_total
  process_cpu_seconds_total process_max_fds process_open_fds process_resident_memory_bytes
  process_start_time_seconds process_threads process_virtual_memory_bytes
rules: bucket_ms capacity_keys counts digest domain error_budget_ppm identity kind limit limiter
  live_keys live_keys_exact mode name over_admission rate rule short window_ms
rules.counts: allowed denied hits left_out near_limit would_deny
rules.counts.left_out: absent after_last except_if flag only_if predicate_failed replaced
rules.over_admission: bound_hits held_back_hits staleness_ns under_way_hits unreachable_hits
status: addresses cluster_time_ns config decisions fail_open overrides ports rules state table
  uptime_ms version
status.addresses: admin envoy gossip json pid
status.config: notices reloads rules rules_fingerprint
status.config.reloads: done last_refusal refused
status.decisions: allowed denied descriptors unmatched_descriptors
status.fail_open: bad_clock doorkeeper internal key_too_long negative_hits no_descriptors no_domain
  override_ignored predicate_failed reload_race table_full too_large too_many_descriptors
  too_many_entries too_many_rules unknown_rule untrusted_forwarded
status.flags: set
status.overrides: capacity_keys counts name short
status.overrides.counts: allowed denied hits left_out near_limit would_deny
status.overrides.counts.left_out: absent after_last except_if flag only_if predicate_failed replaced
status.ports: admin envoy json
status.ports.admin: accept_errors accepted closed_silent closed_stuck handshakes_failed open
  open_most tls
status.ports.envoy: accept_errors accepted closed_silent closed_stuck handshakes_failed open
  open_most tls
status.ports.json: accept_errors accepted closed_silent closed_stuck handshakes_failed open
  open_most tls
status.rules: bucket_ms capacity_keys counts digest domain error_budget_ppm identity kind limit
  limiter mode name over_admission rate rule short window_ms
status.rules.counts: allowed denied hits left_out near_limit would_deny
status.rules.counts.left_out: absent after_last except_if flag only_if predicate_failed replaced
status.rules.over_admission: bound_hits held_back_hits staleness_ns under_way_hits unreachable_hits
status.table: bad_clock claims doorkeeper_hits evicted_exhausted evicted_hits evicted_rows
  full_admits live phantom_hits remarked rows scrubbed share_denials takeovers unknown_rules
  void_epochs withdrawals
";

pub(crate) const NGINX: &str = "
label.domain: gabion_rule_requests_total
label.flag: gabion_flag_percent
label.result: gabion_rule_requests_total
label.rule: gabion_rule_requests_total
label.zone: gabion_table_claims_total gabion_table_doorkeeper_hits_total
  gabion_table_evicted_hits_total gabion_table_evicted_rows_total gabion_table_full_admits_total
  gabion_table_live_rows gabion_table_phantom_hits_total gabion_table_rows
  gabion_table_share_denials_total
metrics: gabion_gossip_rule_differences gabion_gossip_state_age_seconds
  gabion_untrusted_forwarded_requests_total
status: attributes module notices pid untrusted_forwarded_requests zones
status.attributes: bound derived
status.gossip: age_ms authenticated bind cluster leader_pid takeovers
status.gossip.peers.rules_not_here: digest
status.module: built_for version
status.zones: bytes clock_offset_ns incarnation name node rules session table
status.zones.rules: capacity counts digest domain identity limit limiter mode name over_admission
  rule
status.zones.rules.counts: after_last charged empty_key exempted fail_open flag_off key_too_long
  passed predicate_failed rejected rejected_dry_run replaced skipped
status.zones.rules.over_admission: bound_hits held_back_hits staleness_ns under_way_hits
  unreachable_hits
status.zones.table: bad_clock claims doorkeeper_hits evicted_exhausted evicted_hits evicted_rows
  full_admits live phantom_hits rows scrubbed takeovers unknown_rules void_epochs
";

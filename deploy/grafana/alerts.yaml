# Alerts for gabiond and nginx, in the form of Prometheus rule files. docs/operations/monitoring.md says what to do about each.
# The job of the members is taken from their own metrics; only GabionDown asks for a job whose
# name contains "gabion".
groups:
- name: gabion
  rules:
  - alert: GabionDown
    expr: up{job=~".*gabion.*"} == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} is not scraped"
      description: The member is down, or its admin address cannot be reached. Envoy decides by failure_mode_deny.
  - alert: GabionNotReady
    expr: gabion_state{state="ready"} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is not ready"
      description: The member starts or drains for longer than it should.
  - alert: GabionConfigRefused
    expr: gabion_config_last_reload_successful == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refused a new configuration"
      description: The previous configuration stays active. The log and config.reloads in /snapshot say why.
  # A rule with conditions, such as a block list, works even while it applies to nobody.
  - alert: GabionNothingMatches
    expr: >-
      sum by (instance) (increase(gabion_requests_total[1h])) > 100
      unless sum by (instance) (increase(gabion_rule_allowed_total[1h]) + increase(gabion_rule_denied_total[1h]) + increase(gabion_rule_dry_run_denied_total[1h])) > 0
      unless sum by (instance) (increase(gabion_rule_left_out_total{why=~"only_if|except_if|flag"}[1h])) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "No request at {{ $labels.instance }} has matched a rule for an hour"
      description: Nobody is limited. The log names the domain and keys that came, and the nearest rule.
  - alert: GabionFault
    expr: increase(gabion_fail_open_total{cause=~"internal|unknown_rule"}[15m]) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} let requests through because of a fault ({{ $labels.cause }})"
      description: Requests were let through because of a fault inside Gabion.
  - alert: GabionTableFull
    expr: sum by (instance) (rate(gabion_fail_open_total{cause=~"table_full|doorkeeper"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} counts not every key"
      description: "{{ $value | humanize }} requests per second were let through uncounted because a table is full."
  - alert: GabionEvictions
    expr: sum by (instance) (increase(gabion_table_evicted_rows_total[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} evicts live counts"
      description: >-
        {{ $value | humanize }} keys lost their counts in 15 minutes, so their clients can exceed a limit.
        Raise storage.table_bytes (gabiond), the zone's size (nginx) or the rule's cardinality.
  - alert: GabionTableFilling
    expr: >-
      gabion_rule_live_keys / (gabion_rule_capacity_keys > 0) > 0.85
      or sum by (instance) (gabion_rule_live_keys) / sum by (instance) (gabion_table_rows > 0) > 0.85
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Counters are nearly full on {{ $labels.instance }} {{ $labels.domain }} {{ $labels.rule }}"
      description: "{{ $value | humanizePercentage }} of its keys are in use."
  - alert: GabionRequestsTooLarge
    expr: >-
      sum by (instance, cause) (rate(gabion_fail_open_total{cause=~"too_large|key_too_long|too_many_descriptors|too_many_entries|too_many_rules"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Requests to {{ $labels.instance }} are beyond a bound ({{ $labels.cause }})"
      description: Parts of requests are not counted, or requests are refused, because they are larger than the settings allow.
  - alert: GabionCallsRefused
    expr: sum by (instance, cause) (rate(gabion_fail_open_total{cause=~"no_domain|no_descriptors"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refuses malformed calls ({{ $labels.cause }})"
      description: These calls get no verdict, so their callers probably admit the requests. The log has the reason.
  - alert: GabionBadClock
    expr: >-
      increase(gabion_fail_open_total{cause="bad_clock"}[15m]) > 0
      or increase(gabion_clock_changes_total{kind="step"}[15m]) > 3
    labels: {severity: warning}
    annotations:
      summary: "The clock of {{ $labels.instance }} cannot be right"
      description: Requests came at a time that cannot be real, or the cluster clock was stepped again and again.
  - alert: GabionClockSkew
    expr: abs(gabion_peer_clock_offset_seconds) > 0.25
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} and {{ $labels.peer }} disagree about the time"
      description: "Their clocks are {{ $value | humanizeDuration }} apart."
  - alert: GabionClockOffset
    expr: abs(gabion_clock_correction_seconds) > 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Cluster time differs from the host clock of {{ $labels.instance }}"
      description: "They are {{ $value | humanizeDuration }} apart. Check NTP on this host; if all members alert, cluster time is wrong."
  - alert: GabionGossipDown
    expr: gabion_gossip_configured == 1 and gabion_gossip_up == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} counts alone"
      description: Gossip has no socket or does not run; limits hold per member until it is back.
  - alert: GabionPeersMissing
    expr: gabion_gossip_peers_up < gabion_gossip_peers_discovered
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} does not hear all its peers"
      description: Only {{ $value }} of the discovered peers are heard.
  - alert: GabionDiscoveryOld
    expr: gabion_discovery_age_seconds > 600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} knows its peers only as they were {{ $value | humanizeDuration }} ago"
      description: The last known peers are kept; new ones are not found.
  - alert: GabionOneWay
    expr: gabion_gossip_peers_deaf > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Packets of {{ $labels.instance }} do not arrive at {{ $value }} peers"
      description: Peers are heard that do not hear this member.
  # The bound is for the largest limit of a key. A token bucket's allowance is its burst plus one minute of refill.
  - alert: GabionBoundHigh
    expr: >-
      max by (instance, domain, rule) (gabion_rule_over_admission_bound_hits
      / ((gabion_rule_limit_hits >= 100) + 60 * gabion_rule_refill_hits_per_second
      or (gabion_rule_largest_limit_hits or gabion_rule_limit_hits) >= 100)) > 0.5
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule }} may be {{ $value | humanizePercentage }} over its limit ({{ $labels.instance }})"
      description: A member is unreachable, or hits arrive faster than updates spread.
  - alert: GabionStale
    expr: gabion_gossip_staleness_seconds > 2
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "Updates from {{ $labels.instance }} are {{ $value | humanizeDuration }} late"
      description: Other members decide without them; the cluster may let through more than its limits.
  - alert: GabionRefusedFrames
    expr: >-
      sum by (instance, cause) (rate(gabion_gossip_frames_dropped_total{cause=~"bad_mac|unknown_key|not_signed|unexpected_signature|wrong_cluster|own_node"}[5m])) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} drops frames ({{ $labels.cause }})"
      description: Members have other keys, ids or clusters than this one, or somebody sends forged frames.
  - alert: GabionExactLapses
    expr: >-
      sum by (instance, result) (increase(gabion_exact_decisions_total{result=~"timeout|no_owner|overloaded"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} decided exact rules locally ({{ $labels.result }})"
      description: The owners of some keys did not answer, so those limits may have been exceeded.
  - alert: GabionExactPeerTimeouts
    expr: increase(gabion_exact_peer_timeouts_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} gave up on an owner of exact keys"
      description: A peer crashed, stalled or was cut off, so exact limits may have been exceeded.
  - alert: GabionNotExact
    expr: gabion_rule_exact == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Rule {{ $labels.rule }} is not exact at {{ $labels.instance }}"
      description: A peer is unreachable, or enforces the rule without asking. The status names the reason.
  - alert: GabionRowsRefused
    expr: >-
      sum by (instance, cause) (increase(gabion_gossip_rows_dropped_total{cause=~"refused_full|refused_origin_share|refused_origins|refused_shelves|refused_registers"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has no room for counts of others ({{ $labels.cause }})"
      description: Counts of other members are not kept; limits hold less exactly across members.
  - alert: GabionCapacityReached
    expr: >-
      sum by (instance, event) (increase(gabion_gossip_events_total{event=~"refused_peers|bases_refused|early_refused"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has reached a fixed limit ({{ $labels.event }})"
      description: Some counts are not shared. The log names the limit, and the reported bound allows for it.
  - alert: GabionBansDropped
    expr: increase(gabion_bans_dropped_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has no room for more bans"
      description: Further keys are limited but not banned. Shorten ban, or ban networks instead of addresses.
  - alert: GabionEventsUndelivered
    expr: gabion_events_failing == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot post its events"
      description: They wait in memory. Search the log for events_undelivered.
  - alert: GabionEventsDropped
    expr: increase(gabion_events_dropped_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has dropped events ({{ $labels.cause }})"
      description: The receiver has missed them. Unless the cause is ring_full, they are in the log.
  - alert: GabionChargesEstimated
    expr: >-
      sum by (domain, rule) (increase(gabion_rule_settled_total{by="estimate"}[15m])) > 10
      and sum by (domain, rule) (increase(gabion_rule_settled_total{by="estimate"}[15m])) > sum by (domain, rule) (increase(gabion_rule_settled_total{by="cost"}[15m]))
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Most charges of rule {{ $labels.rule }} are estimates"
      description: Their real cost is not reported, or cannot be read. Search the log for cost_invalid.
  - alert: GabionLookupMissing
    expr: gabion_lookup_loaded == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has no copy of lookup {{ $labels.lookup }}"
      description: Its rules have only a part of the list, apply their highest tier, or are skipped. The log and the status have the reason.
  - alert: GabionLookupStale
    expr: gabion_lookup_age_seconds > 600 and gabion_lookup_failing == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot refresh lookup {{ $labels.lookup }}"
      description: The last good copy stays active. The log and the status have the reason.
  - alert: GabionLookupsDiffer
    expr: gabion_lookup_differing_peers > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} and its peers differ in lookup {{ $labels.lookup }}"
      description: They can limit a client differently. Check that all can read the source.
  - alert: GabionRulesDiffer
    expr: gabion_gossip_rule_differences > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} and its peers differ in a rule"
      description: They can limit a client differently. The status names the rule and the peer. Only the console finds a rule with another window or key.
  - alert: GabionGossipRestarts
    expr: increase(gabion_gossip_errors_total{kind="restart"}[30m]) > 0
    labels: {severity: warning}
    annotations:
      summary: Gossip of {{ $labels.instance }} failed inside and was started again
      description: Decisions go on; there is a panic message in the log.
  - alert: GabionSlow
    expr: histogram_quantile(0.99, sum by (instance, le) (rate(gabion_decision_duration_seconds_bucket[5m]))) > 0.001
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Decisions of {{ $labels.instance }} are slow
      description: One in a hundred takes more than {{ $value | humanizeDuration }}.
  - alert: GabionCallsFailing
    expr: >-
      sum by (instance) (rate(gabion_grpc_requests_total{code!="OK"}[5m])) > 0
      or sum by (instance) (rate(gabion_grpc_streams_reset_total{reason!="cancelled"}[5m])) > 0
      or sum by (instance) (rate(gabion_grpc_streams_reset_total{reason="cancelled"}[5m]))
      > 0.01 * sum by (instance) (rate(gabion_grpc_requests_total[5m]))
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has calls that end without a verdict"
      description: Envoy admits those requests. The log has the cause and the remedy.
  - alert: GabionNoRules
    expr: gabion_rules == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has no rules"
      description: Every request is admitted.
  - alert: GabionConnectionsFull
    expr: gabion_port_connections / gabion_port_connections_max > 0.9
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Port {{ $labels.port }} of {{ $labels.instance }} is nearly out of connections
      description: New connections are about to wait in the kernel's queue.
  - alert: GabionFilesFull
    expr: process_open_fds / process_max_fds > 0.8 and on (instance) gabion_build_info
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is nearly out of file descriptors"
      description: "{{ $value | humanizePercentage }} are open."
  - alert: GabionStateFileFailing
    expr: gabion_state_file_failing > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot load or save its state file"
      description: Quotas may be lost in a restart. The log names the file and the cause.
  - alert: GabionCertificateEnds
    expr: gabion_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
    labels: {severity: warning}
    annotations:
      summary: The certificate of port {{ $labels.port }} of {{ $labels.instance }} ends soon
      description: It ends in {{ $value | humanizeDuration }}.
  - alert: GabionCertificateRefused
    expr: increase(gabion_tls_refusals_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refused a new certificate of port {{ $labels.port }}"
      description: The changed files do not fit together; the old certificate stays in use.
  - alert: GabionMostlyDenied
    expr: >-
      sum by (domain, rule) (rate(gabion_rule_denied_total[5m]))
      / (sum by (domain, rule) (rate(gabion_rule_allowed_total[5m])) + sum by (domain, rule) (rate(gabion_rule_denied_total[5m])) > 0)
      > 0.9
      unless on (domain, rule) gabion_rule_limit_hits == 0
    for: 30m
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.domain }}/{{ $labels.rule }} denies {{ $value | humanizePercentage }} of its requests"
      description: A limit that denies nearly everything for long is too small, or somebody floods.

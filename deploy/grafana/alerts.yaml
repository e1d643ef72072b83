# Alerts for gabiond and nginx, in the form of Prometheus rule files.
# A summary has the labels and the value. A description says when the alert fires and what to do,
# without templates, because docs/reference/alerts.md is generated from it.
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
      description: Prometheus cannot scrape the member. Check the process and the scrape address.
  - alert: GabionNotReady
    expr: gabion_state{state="ready"} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is not ready"
      description: The member is still starting or draining. Check /readyz and the log.
  - alert: GabionConfigRefused
    expr: gabion_config_last_reload_successful == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refused a new configuration"
      description: >-
        A reload failed, so the previous configuration stays active. Fix the logged error before the
        next restart.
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
      description: >-
        Over 100 requests came in an hour and no rule matched, so nobody is limited. The log names
        their domain and attributes, and the nearest rule.
  - alert: GabionFault
    expr: increase(gabion_fail_open_total{cause=~"internal|unknown_rule"}[15m]) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} let requests through because of a fault ({{ $labels.cause }})"
      description: A bug in Gabion admitted requests uncounted. Report the bug, with the log.
  - alert: GabionTableFull
    expr: sum by (instance) (rate(gabion_fail_open_total{cause=~"table_full|doorkeeper"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} admits {{ $value | humanize }} requests a second uncounted"
      description: >-
        Requests are admitted uncounted because the counter table is full. Enlarge the table; see
        docs/operations/sizing.md.
  - alert: GabionEvictions
    expr: sum by (instance) (increase(gabion_table_evicted_rows_total[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} evicted the counts of {{ $value | humanize }} keys in 15 minutes"
      description: >-
        Keys lost their counts, so their clients can exceed a limit. Raise storage.table_bytes, the
        size of the nginx zone, or the rule's cardinality.
  - alert: GabionTableFilling
    expr: >-
      gabion_rule_live_keys / (gabion_rule_capacity_keys > 0) > 0.85
      or sum by (instance) (gabion_rule_live_keys) / sum by (instance) (gabion_table_rows > 0) > 0.85
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Counters are {{ $value | humanizePercentage }} full on {{ $labels.instance }} {{ $labels.domain }} {{ $labels.rule }}"
      description: >-
        The counter table, or a rule's part of it, is over 85% full. Enlarge the table before counts
        are lost.
  - alert: GabionRequestsTooLarge
    expr: >-
      sum by (instance, cause) (rate(gabion_fail_open_total{cause=~"too_large|key_too_long|too_many_descriptors|too_many_entries|too_many_rules"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Requests to {{ $labels.instance }} are beyond a bound ({{ $labels.cause }})"
      description: >-
        Requests exceed a size limit, so they are refused or not fully counted. Look up the cause in
        docs/operations/troubleshooting.md.
  - alert: GabionCallsRefused
    expr: sum by (instance, cause) (rate(gabion_fail_open_total{cause=~"no_domain|no_descriptors"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refuses malformed calls ({{ $labels.cause }})"
      description: >-
        Calls lack a domain or descriptors, so they get no verdict. Fix the caller; the log has the
        reason.
  - alert: GabionBadClock
    expr: >-
      increase(gabion_fail_open_total{cause="bad_clock"}[15m]) > 0
      or increase(gabion_clock_changes_total{kind="step"}[15m]) > 3
    labels: {severity: warning}
    annotations:
      summary: "The clock of {{ $labels.instance }} cannot be right"
      description: The clock is implausible, or jumped over three times in 15 minutes. Check NTP.
  - alert: GabionClockSkew
    expr: abs(gabion_peer_clock_offset_seconds) > 0.25
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The clocks of {{ $labels.instance }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart"
      description: The clocks of two members differ by over 250 ms. Check NTP on both hosts.
  - alert: GabionClockOffset
    expr: abs(gabion_clock_correction_seconds) > 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Cluster time is {{ $value | humanizeDuration }} from the host clock of {{ $labels.instance }}"
      description: >-
        The cluster's clock and the host's clock differ by over a second. Check NTP. If every member
        alerts, see docs/operations/clustering.md.
  - alert: GabionGossipDown
    expr: gabion_gossip_configured == 1 and gabion_gossip_up == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} counts alone"
      description: >-
        Gossip is not running, so the member counts alone. Check the log for socket errors.
  - alert: GabionPeersMissing
    expr: gabion_gossip_peers_up < gabion_gossip_peers_discovered
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} hears only {{ $value }} of its peers"
      description: >-
        The member does not hear every discovered peer. Find the silent peers with gabion_peer_up,
        and check that UDP reaches them.
  - alert: GabionDiscoveryOld
    expr: gabion_discovery_age_seconds > 600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} knows its peers only as they were {{ $value | humanizeDuration }} ago"
      description: >-
        Discovery has not confirmed the peers for ten minutes, so new peers are not found. Check the
        log for discovery errors.
  - alert: GabionOneWay
    expr: gabion_gossip_peers_deaf > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Packets of {{ $labels.instance }} do not arrive at {{ $value }} peers"
      description: >-
        The member hears peers that do not hear it. Check firewalls and discovery.self_addr.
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
      description: >-
        The cluster may admit over 50% more than a rule's limit. Look for an unreachable member, and
        at over_admission in the status JSON.
  - alert: GabionStale
    expr: gabion_gossip_staleness_seconds > 2
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "Updates from {{ $labels.instance }} are {{ $value | humanizeDuration }} late"
      description: >-
        Counts take over two seconds to reach a peer, so limits can be exceeded. Check packet loss
        and CPU, or raise gossip.packets_per_second.
  - alert: GabionRefusedFrames
    expr: >-
      sum by (instance, cause) (rate(gabion_gossip_frames_dropped_total{cause=~"bad_mac|unknown_key|not_signed|unexpected_signature|wrong_cluster|own_node"}[5m])) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} drops frames ({{ $labels.cause }})"
      description: >-
        The member drops gossip that is misconfigured or forged. Check that members share the gossip
        key and cluster id, and have different node ids.
  # A rollout makes a new member unlisted for as long as DNS is stale, which is no fault.
  - alert: GabionUnlistedSender
    expr: gabion_gossip_unlisted_senders > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} ignores the gossip of {{ $value }} hosts that it does not list"
      description: >-
        The member has no gossip key, and ignores a host that is not among its peers. The log and
        the console name the address. If it is a member, list it, or give all members a gossip key.
  - alert: GabionExactLapses
    expr: >-
      sum by (instance, result) (increase(gabion_exact_decisions_total{result=~"timeout|no_owner|overloaded"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} decided exact rules locally ({{ $labels.result }})"
      description: >-
        The owner of an exact key did not answer, so its limit may have been exceeded. Check packet
        loss and CPU, or raise the exact timeout.
  - alert: GabionExactPeerTimeouts
    expr: increase(gabion_exact_peer_timeouts_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} gave up on an owner of exact keys"
      description: >-
        A peer fell silent, so exact limits may have been exceeded. Unless a member crashed, check
        for CPU throttling and packet loss.
  - alert: GabionNotExact
    expr: gabion_rule_exact == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Rule {{ $labels.rule }} is not exact at {{ $labels.instance }}"
      description: >-
        An exact rule is enforced only approximately, for example because a peer is unreachable. See
        exact.reason in the status JSON.
  - alert: GabionRowsRefused
    expr: >-
      sum by (instance, cause) (increase(gabion_gossip_rows_dropped_total{cause=~"refused_full|refused_origin_share|refused_origins|refused_shelves|refused_registers"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has no room for counts of others ({{ $labels.cause }})"
      description: >-
        The member has no memory for its peers' counts, so limits can be exceeded. Raise
        storage.max_cells, or look for a flood of keys.
  - alert: GabionCapacityReached
    expr: >-
      sum by (instance, event) (increase(gabion_gossip_events_total{event=~"refused_peers|bases_refused|early_refused"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has reached a fixed limit ({{ $labels.event }})"
      description: >-
        Some counts are not shared, because a fixed limit was reached. The log names the limit; see
        docs/operations/sizing.md.
  - alert: GabionBansDropped
    expr: increase(gabion_bans_dropped_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has no room for more bans"
      description: >-
        Too many keys are banned, so further keys are limited but not banned. Shorten the bans, or
        ban networks instead of addresses.
  - alert: GabionEventsUndelivered
    expr: gabion_events_failing == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot post its events"
      description: >-
        The receiver of events is failing, so events wait in memory. Search the log for
        events_undelivered.
  - alert: GabionEventsDropped
    expr: increase(gabion_events_dropped_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has dropped events ({{ $labels.cause }})"
      description: >-
        The receiver has missed events. Repair the receiver, and recover the events from the log,
        which has them unless the cause is ring_full.
  - alert: GabionChargesEstimated
    expr: >-
      sum by (domain, rule) (increase(gabion_rule_settled_total{by="estimate"}[15m])) > 10
      and sum by (domain, rule) (increase(gabion_rule_settled_total{by="estimate"}[15m])) > sum by (domain, rule) (increase(gabion_rule_settled_total{by="cost"}[15m]))
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Most charges of rule {{ $labels.rule }} are estimates"
      description: >-
        Most of a rule's requests were charged their estimate, because their real cost was missing
        or unreadable. Search the log for cost_invalid.
  - alert: GabionLookupMissing
    expr: gabion_lookup_loaded == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has no copy of lookup {{ $labels.lookup }}"
      description: >-
        A lookup has no complete copy of its list, so its rules limit too little. The log and the
        status JSON have the reason.
  - alert: GabionLookupStale
    expr: gabion_lookup_age_seconds > 600 and gabion_lookup_failing == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot refresh lookup {{ $labels.lookup }}"
      description: >-
        A lookup's list has been unreadable for ten minutes, so the last good copy stays in use. The
        log has the reason.
  - alert: GabionLookupsDiffer
    expr: gabion_lookup_differing_peers > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} and its peers differ in lookup {{ $labels.lookup }}"
      description: >-
        Members have different copies of a lookup's list. Check that every member can read the same
        list.
  - alert: GabionRulesDiffer
    expr: gabion_gossip_rule_differences > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} and its peers differ in a rule"
      description: >-
        Members have different versions of a rule. Finish the rollout, or compare the limits and
        trusted_proxies of the members that the status JSON names.
  - alert: GabionGossipRestarts
    expr: increase(gabion_gossip_errors_total{kind="restart"}[30m]) > 0
    labels: {severity: warning}
    annotations:
      summary: Gossip of {{ $labels.instance }} failed inside and was started again
      description: >-
        Gossip restarted after a panic, while decisions went on. Report the panic from the log.
  - alert: GabionSlow
    expr: histogram_quantile(0.99, sum by (instance, le) (rate(gabion_decision_duration_seconds_bucket[5m]))) > 0.001
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The slowest 1% of decisions at {{ $labels.instance }} need over {{ $value | humanizeDuration }}"
      description: One decision in 100 needs over a millisecond. Check CPU and swap.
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
      description: >-
        gRPC calls end without a verdict, and by default Envoy admits those requests. The log has
        the cause and the remedy.
  - alert: GabionNoRules
    expr: gabion_rules == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has no rules"
      description: >-
        The member has no rules, so it admits every request. Check the rule files, the xDS server or
        the container's variables.
  - alert: GabionConnectionsFull
    expr: gabion_port_connections / gabion_port_connections_max > 0.9
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Port {{ $labels.port }} of {{ $labels.instance }} is nearly out of connections
      description: >-
        A port has over 90% of its allowed connections open. Raise server.max_connections.
  - alert: GabionFilesFull
    expr: process_open_fds / process_max_fds > 0.8 and on (instance) gabion_build_info
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its file descriptors open"
      description: Over 80% of the allowed file descriptors are open. Raise the open-file limit.
  - alert: GabionStateFileFailing
    expr: gabion_state_file_failing > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot load or save its state file"
      description: >-
        The state file cannot be loaded or saved, so a restart may lose counts. Check the log, disk
        space and permissions.
  - alert: GabionCertificateEnds
    expr: gabion_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
    labels: {severity: warning}
    annotations:
      summary: "The certificate of port {{ $labels.port }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      description: A port's TLS certificate expires within seven days. Renew the certificate.
  - alert: GabionCertificateRefused
    expr: increase(gabion_tls_refusals_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refused a new certificate of port {{ $labels.port }}"
      description: >-
        New TLS files were refused, so the old certificate stays in use. Check that the new
        certificate and key belong together.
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
      description: >-
        A rule denies over 90% of its requests. Look for a flood in the console, or raise the limit.

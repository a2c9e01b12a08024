# Alerting rules for Prometheus, over /metrics of all servers (job "holdfast"; with several clusters a job for each, whose name
# begins so). What each one means and what to do: docs/operations.md.
#
#   promtool check rules holdfast.rules.yml
#   promtool test rules holdfast.test.yml
#
# severity "page": somebody gets up at night, since users wait or keys are in danger. "ticket": it can wait for the morning.
groups:
  - name: holdfast-service
    rules:
      - alert: HoldfastServerDown
        expr: up{job=~"holdfast.*"} == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} does not answer. The others go on; a second one must not fail."
      - alert: HoldfastNoQuorum
        # Servers that don't answer either have no age.
        expr: min by (job) (holdfast_quorum_age_seconds) > 15 or max by (job) (up{job=~"holdfast.*"}) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "No server has heard of a majority: nothing is escrowed or disclosed. Agents wait and keep their keys."
      - alert: HoldfastNobodyCanOpenKeys
        expr: max by (job) (holdfast_unsealed) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "All servers are sealed: the help desk gets no keys (holdfast operator status)."
      - alert: HoldfastServerSealed
        expr: holdfast_unsealed == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} can't open keys (holdfast operator status says why)."
      - alert: HoldfastDiskLow
        expr: holdfast_disk_low == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} refuses writes for want of room on its disk."
      - alert: HoldfastBehind
        expr: max by (job) (holdfast_raft_applied_index) - on (job) group_right () holdfast_raft_applied_index > 100000
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} does not catch up with the others."
      - alert: HoldfastElections
        expr: increase(holdfast_raft_elections_total[1h]) > 10
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} stood in more than ten elections in an hour: look at its network and disk."
      - alert: HoldfastOverload
        expr: increase(holdfast_rpc_shed_total[5m]) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has refused calls for overload for a quarter of an hour."
      - alert: HoldfastClockAhead
        expr: holdfast_clock_ahead == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.instance }} is far ahead: it writes nothing until that is right."
      - alert: HoldfastClockBehind
        expr: holdfast_clock_behind == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.instance }} is far behind: certificates may not be valid yet to it, and it lets nobody in."

  - name: holdfast-integrity
    rules:
      - alert: HoldfastStateDivergence
        expr: holdfast_state_divergence == 1
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has another state than the others at the same place in the log."
      - alert: HoldfastAuditChainConflict
        expr: holdfast_audit_chain_conflict == 1
        labels: { severity: page }
        annotations:
          summary: "The audit chain of {{ $labels.instance }} is not the one that was signed before. It discloses nothing."
      - alert: HoldfastSelfTestFailed
        expr: holdfast_self_test_failed == 1
        labels: { severity: page }
        annotations:
          summary: "The newest key of a volume, or the escrow key, does not open at {{ $labels.instance }}."
      - alert: HoldfastBackupOverdue
        # A server that fails leaves its turn to another one after an hour.
        expr: max by (job) (holdfast_backup_overdue_seconds) > 3 * 3600
        labels: { severity: ticket }
        annotations:
          summary: "The scheduled backup of the cluster has been due for three hours."
      - alert: HoldfastAuditNotExported
        expr: holdfast_audit_syslog_failing == 1 or holdfast_audit_checkpoint_failing == 1 or increase(holdfast_audit_syslog_lost_total[1d]) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} can't hand on what vouches for its audit chain, or some of it was lost in its spool."
      - alert: HoldfastAuditNotForwarded
        # All servers say the same: the one that leads sends.
        expr: max by (job, to) (holdfast_audit_forward_lag_seconds) > 600
        labels: { severity: ticket }
        annotations:
          summary: "Audit records have been waiting for 10 minutes to be forwarded ({{ $labels.to }})."
      - alert: HoldfastAuditUnconfirmed
        # A collector that never ends TLS (docs/operations.md) does so each time: leave this rule out, or have it end TLS.
        expr: increase(holdfast_audit_syslog_unconfirmed_total[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Nothing shows that the collector has what {{ $labels.instance }} sent: somebody on the way could have dropped it."

  - name: holdfast-trust
    rules:
      - alert: HoldfastCertificateExpires
        expr: holdfast_certificate_not_after_seconds - time() < 21 * 86400
        labels: { severity: ticket }
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in less than three weeks."
      - alert: HoldfastEscrowSignerExpires
        expr: holdfast_escrow_signer_not_after_seconds - time() < 180 * 86400
        labels: { severity: ticket }
        annotations:
          summary: "The escrow signer's certificate ends in less than half a year. Renew it: holdfast operator renew-signer."
      - alert: HoldfastEscrowSignerRefused
        expr: holdfast_escrow_signer_not_after_seconds == 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Devices that trust the node CAs of {{ $labels.instance }} refuse the escrow signer's certificate, and escrow nothing."
      - alert: HoldfastCaExpires
        expr: holdfast_ca_not_after_seconds - time() < 180 * 86400
        labels: { severity: ticket }
        annotations:
          summary: "A CA ({{ $labels.ca }}) that {{ $labels.instance }} trusts ends in less than half a year. Replace it, or take it out of its file."
      - alert: HoldfastCertificateReloadFailed
        expr: holdfast_certificate_reload_failed == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} can't use its new certificate files, and goes on with the old ones."
      - alert: HoldfastRootKeyGiven
        expr: increase(holdfast_root_keys_given_total[10m]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} gave the root key to another server. If nobody has restarted one, deny that server (peer_unseal)."
      - alert: HoldfastDeviceEnrolledAgain
        # The cluster's own number: that of a new server begins at 0 and jumps.
        expr: max by (job) (holdfast_enrolled_again) > max by (job) (holdfast_enrolled_again offset 1h)
        labels: { severity: ticket }
        annotations:
          summary: "A device has enrolled that had enrolled before. If nobody reinstalled it, its identity may be in other hands."
      - alert: HoldfastDeviceLeavesTooMuch
        expr: increase(holdfast_records_refused_total[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} refuses a device that escrows without end, or a spent enrolment token that comes again and again."
      - alert: HoldfastDisclosureQuota
        expr: increase(holdfast_disclosures_over_quota_total[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Somebody asks for more keys than the quota allows."
      - alert: HoldfastMassRecovery
        expr: max by (job) (holdfast_mass_recovery) == 1
        labels: { severity: ticket }
        annotations:
          summary: "Quotas of disclosures are lifted."
      - alert: HoldfastDualControlLoosening
        # The second half catches a change that was proposed and approved between two scrapes.
        expr: >
          max by (job) (holdfast_changes_pending) > 0
          or max by (job) (holdfast_changes_proposed) > max by (job) (holdfast_changes_proposed offset 1h)
        labels: { severity: page }
        annotations:
          summary: "An administrator has proposed to loosen dual control. Unless it is cancelled, the change takes effect within 24 hours."
      - alert: HoldfastProviderKeysOld
        # A server that has read none since its start has no age.
        expr: holdfast_oidc_keys_age_seconds > 900 or (holdfast_oidc_key_failures_total > 0 unless holdfast_oidc_keys_age_seconds)
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} can't read the keys of the OIDC provider: people with tokens are shut out, or about to be."

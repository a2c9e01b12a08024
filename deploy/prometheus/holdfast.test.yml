# Tests for the rules that compare series: promtool test rules holdfast.test.yml
rule_files: [holdfast.rules.yml]
evaluation_interval: 1m

tests:
  - name: a server is behind the others of its own cluster
    interval: 1m
    input_series:
      - { series: 'holdfast_raft_applied_index{job="holdfast", instance="a"}', values: "500000x30" }
      - { series: 'holdfast_raft_applied_index{job="holdfast", instance="b"}', values: "399999x30" }
      - { series: 'holdfast_raft_applied_index{job="holdfast", instance="c"}', values: "400000x30" }
      - { series: 'holdfast_raft_applied_index{job="holdfast-2", instance="d"}', values: "7x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: HoldfastBehind }
      - eval_time: 15m
        alertname: HoldfastBehind
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, instance: b }
            exp_annotations:
              summary: "b is not catching up with the other servers."
              runbook: "troubleshoot/alerts.html#holdfastbehind"

  - name: one cluster has no quorum, another one's servers are gone, and the third is well
    interval: 1m
    input_series:
      - { series: 'holdfast_quorum_age_seconds{job="holdfast-1", instance="a"}', values: "60x9" }
      - { series: 'up{job="holdfast-1", instance="a"}', values: "1x9" }
      - { series: 'up{job="holdfast-1", instance="b"}', values: "0x9" }
      - { series: 'up{job="holdfast-2", instance="c"}', values: "0x9" }
      - { series: 'up{job="holdfast-2", instance="d"}', values: "0x9" }
      - { series: 'holdfast_quorum_age_seconds{job="holdfast-3", instance="e"}', values: "0.1x9" }
      - { series: 'up{job="holdfast-3", instance="e"}', values: "1x9" }
    alert_rule_test:
      - eval_time: 2m
        alertname: HoldfastNoQuorum
        exp_alerts:
          - exp_labels: { severity: page, job: holdfast-1 }
            exp_annotations: &no_quorum
              summary: "No server has a quorum, so keys can be neither escrowed nor disclosed. Agents keep their keys and wait."
              runbook: "troubleshoot/alerts.html#holdfastnoquorum"
          - exp_labels: { severity: page, job: holdfast-2 }
            exp_annotations: *no_quorum

  - name: one cluster has two voters, and another has an empty server beside its three
    interval: 1m
    input_series:
      - { series: 'holdfast_raft_voters{job="holdfast-1", instance="a"}', values: "2x30" }
      - { series: 'holdfast_raft_voters{job="holdfast-2", instance="b"}', values: "3x30" }
      - { series: 'holdfast_raft_voters{job="holdfast-2", instance="c"}', values: "0x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: HoldfastNoRedundancy }
      - eval_time: 15m
        alertname: HoldfastNoRedundancy
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast-1 }
            exp_annotations:
              summary: "The cluster has fewer than three voters, so it does not survive the failure of a server."
              runbook: "troubleshoot/alerts.html#holdfastnoredundancy"

  - name: a device enrols again after a server was replaced, whose number begins at 0
    interval: 1m
    input_series:
      - { series: 'holdfast_enrolled_again{job="holdfast", instance="a"}', values: "5x99 6x99" }
      - { series: 'holdfast_enrolled_again{job="holdfast", instance="b"}', values: "_x69 0x9 5x19 6x99" }
    alert_rule_test:
      - { eval_time: 85m, alertname: HoldfastDeviceEnrolledAgain }
      - eval_time: 101m
        alertname: HoldfastDeviceEnrolledAgain
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast }
            exp_annotations:
              summary: "A device has enrolled again. If it was not reinstalled, its identity may have been stolen."
              runbook: "troubleshoot/alerts.html#holdfastdeviceenrolledagain"
      - { eval_time: 161m, alertname: HoldfastDeviceEnrolledAgain }

  - name: several machines act as one device
    interval: 1m
    input_series:
      - { series: 'holdfast_id_conflicts{job="holdfast", instance="a"}', values: "0x99 1x99" }
    alert_rule_test:
      - { eval_time: 85m, alertname: HoldfastDeviceIdConflict }
      - eval_time: 101m
        alertname: HoldfastDeviceIdConflict
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast }
            exp_annotations:
              summary: "Several running machines act as one device. A disk was cloned, or a certificate was stolen."
              runbook: "troubleshoot/alerts.html#holdfastdeviceidconflict"
      - { eval_time: 161m, alertname: HoldfastDeviceIdConflict }

  - name: a device has encrypted a key wrongly, and escrows another one two hours later
    interval: 1m
    input_series:
      - { series: 'holdfast_self_test_invalid_keys{job="holdfast", instance="a"}', values: "1x119 0x60" }
    alert_rule_test:
      - eval_time: 119m
        alertname: HoldfastInvalidKeys
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast }
            exp_annotations:
              summary: "Devices have escrowed keys that cannot be decrypted."
              runbook: "troubleshoot/alerts.html#holdfastinvalidkeys"
      - { eval_time: 125m, alertname: HoldfastInvalidKeys }

  - name: a stored key is damaged, and its device escrows another one two hours later
    interval: 1m
    input_series:
      - { series: 'holdfast_self_test_failed{job="holdfast", instance="a"}', values: "1x119 0x60" }
      - { series: 'holdfast_self_test_replaced_keys_failed{job="holdfast", instance="a"}', values: "0x119 1x60" }
    alert_rule_test:
      - eval_time: 119m
        alertname: HoldfastSelfTestFailed
        exp_alerts:
          - exp_labels: { severity: page, job: holdfast, instance: a }
            exp_annotations:
              summary: "The newest key of a volume, or the escrow key, fails the decryption self-test on a."
              runbook: "troubleshoot/alerts.html#holdfastselftestfailed"
      - { eval_time: 125m, alertname: HoldfastSelfTestFailed }

  - name: a webhook takes no records
    interval: 1m
    input_series:
      - { series: 'holdfast_audit_forward_lag_seconds{job="holdfast", instance="a", to="webhook"}', values: "0+60x30" }
      - { series: 'holdfast_audit_forward_lag_seconds{job="holdfast", instance="a", to="syslog"}', values: "0x30" }
    alert_rule_test:
      - eval_time: 15m
        alertname: HoldfastAuditNotForwarded
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, to: webhook }
            exp_annotations:
              summary: "Audit records have been waiting for 10 minutes to be forwarded (webhook)."
              runbook: "troubleshoot/alerts.html#holdfastauditnotforwarded"
      - { eval_time: 5m, alertname: HoldfastAuditNotForwarded }

  - name: checkpoints are lost in the spool or on the way
    interval: 1m
    input_series:
      - { series: 'holdfast_audit_syslog_lost_total{job="holdfast", instance="a"}', values: "0x9 1x89" }
      - { series: 'holdfast_audit_syslog_unconfirmed_total{job="holdfast", instance="a"}', values: "0x9 64x89" }
      - { series: 'holdfast_audit_syslog_lost_total{job="holdfast", instance="b"}', values: "0x99" }
      - { series: 'holdfast_audit_syslog_unconfirmed_total{job="holdfast", instance="b"}', values: "0x99" }
    alert_rule_test:
      - eval_time: 30m
        alertname: HoldfastAuditNotExported
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, instance: a }
            exp_annotations:
              summary: "a has lost audit checkpoints from its spool."
              runbook: "troubleshoot/alerts.html#holdfastauditnotexported"
      - eval_time: 30m
        alertname: HoldfastAuditUnconfirmed
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, instance: a }
            exp_annotations:
              summary: "The syslog server did not confirm the checkpoints from a. They may have been dropped in transit."
              runbook: "troubleshoot/alerts.html#holdfastauditunconfirmed"

  - name: two deletions are scheduled, and a legal hold stops the archiving of the audit log
    interval: 1m
    input_series:
      - { series: 'holdfast_deletions_scheduled{job="holdfast", instance="a"}', values: "0x9 2x190" }
      - { series: 'holdfast_audit_retention_blocked{job="holdfast", instance="a", reason="legal-hold"}', values: "1x200" }
    alert_rule_test:
      - { eval_time: 9m, alertname: HoldfastDeletionScheduled }
      - eval_time: 11m
        alertname: HoldfastDeletionScheduled
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast }
            exp_annotations:
              summary: "The keys of 2 devices will be deleted irreversibly, unless an administrator cancels that."
              runbook: "troubleshoot/alerts.html#holdfastdeletionscheduled"
      - { eval_time: 119m, alertname: HoldfastAuditRetentionBlocked }
      - eval_time: 121m
        alertname: HoldfastAuditRetentionBlocked
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, reason: legal-hold }
            exp_annotations:
              summary: "Audit records are kept beyond their retention period: legal-hold."
              runbook: "troubleshoot/alerts.html#holdfastauditretentionblocked"

  - name: one change waits for two hours, and a later one is approved between two scrapes
    interval: 1m
    input_series:
      - { series: 'holdfast_changes_pending{job="holdfast", instance="a"}', values: "0x69 1x119 0x200" }
      - { series: 'holdfast_changes_proposed{job="holdfast", instance="a"}', values: "4x69 5x179 6x140" }
    alert_rule_test:
      - { eval_time: 69m, alertname: HoldfastControlLoosening }
      - eval_time: 189m
        alertname: HoldfastControlLoosening
        exp_alerts:
          - exp_labels: { severity: page, job: holdfast }
            exp_annotations:
              summary: "An administrator has proposed to loosen a control. Unless it is cancelled, the change may take effect within 24 hours."
              runbook: "troubleshoot/alerts.html#holdfastcontrolloosening"
      - { eval_time: 190m, alertname: HoldfastControlLoosening }
      - eval_time: 250m
        alertname: HoldfastControlLoosening
        exp_alerts:
          - exp_labels: { severity: page, job: holdfast }
            exp_annotations:
              summary: "An administrator has proposed to loosen a control. Unless it is cancelled, the change may take effect within 24 hours."
              runbook: "troubleshoot/alerts.html#holdfastcontrolloosening"
      - { eval_time: 310m, alertname: HoldfastControlLoosening }

  - name: no server can reach the place for backups
    interval: 1h
    input_series:
      - { series: 'holdfast_backup_overdue_seconds{job="holdfast", instance="a"}', values: "0 3600 7200 10800 14400 0" }
      - { series: 'holdfast_backup_overdue_seconds{job="holdfast", instance="b"}', values: "0 3600 7200 10800 14400 0" }
    alert_rule_test:
      - { eval_time: 3h, alertname: HoldfastBackupOverdue }
      - eval_time: 4h
        alertname: HoldfastBackupOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast }
            exp_annotations:
              summary: "The scheduled backup of the cluster is three hours overdue."
              runbook: "troubleshoot/alerts.html#holdfastbackupoverdue"
      - { eval_time: 5h, alertname: HoldfastBackupOverdue }

  - name: the second rehearsal is late
    interval: 1m
    input_series:
      - { series: 'holdfast_backup_rehearsal_seconds{job="holdfast", instance="a"}', values: "-8035200x10200 612000x20" }
    alert_rule_test:
      - { eval_time: 167h, alertname: HoldfastRehearsalOverdue }
      - eval_time: 169h
        alertname: HoldfastRehearsalOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast }
            exp_annotations:
              summary: "No restore has been rehearsed for 100 days, or ever."
              runbook: "troubleshoot/alerts.html#holdfastrehearsaloverdue"
      - { eval_time: 170h10m, alertname: HoldfastRehearsalOverdue }

  - name: a server cannot apply the mail settings for a minute, and the logins for longer
    interval: 1m
    input_series:
      - { series: 'holdfast_settings_not_applied{job="holdfast", instance="a", group="mail"}', values: "0 1 0x18" }
      - { series: 'holdfast_settings_not_applied{job="holdfast", instance="a", group="login"}', values: "0 1x9 0x9" }
    alert_rule_test:
      - { eval_time: 5m, alertname: HoldfastSettingsNotApplied }
      - eval_time: 6m
        alertname: HoldfastSettingsNotApplied
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, instance: a, group: login }
            exp_annotations:
              summary: "a cannot apply the cluster's login settings."
              runbook: "troubleshoot/alerts.html#holdfastsettingsnotapplied"
      - { eval_time: 11m, alertname: HoldfastSettingsNotApplied }

  - name: the mail server fails for a minute, and the backup location for longer
    interval: 1m
    input_series:
      - { series: 'holdfast_component_failing{job="holdfast", instance="a", component="mail_server"}', values: "0 1 0x18" }
      - { series: 'holdfast_component_failing{job="holdfast", instance="a", component="backup_location"}', values: "0 1x9 0x9" }
    alert_rule_test:
      - { eval_time: 5m, alertname: HoldfastComponentFailing }
      - eval_time: 6m
        alertname: HoldfastComponentFailing
        exp_alerts:
          - exp_labels: { severity: ticket, job: holdfast, instance: a, component: backup_location }
            exp_annotations:
              summary: "backup_location is failing on a (holdfast cluster status gives the reason)."
              runbook: "troubleshoot/alerts.html#holdfastcomponentfailing"
      - { eval_time: 11m, alertname: HoldfastComponentFailing }

  - name: one of two sync services is denied, and then sees half of the keys
    interval: 1m
    input_series:
      - { series: 'holdfast_sync_denied{job="holdfast", instance="a", source="dc1", sync="one"}', values: "0x4 1x30" }
      - { series: 'holdfast_sync_denied{job="holdfast", instance="a", source="dc1", sync="two"}', values: "0x35" }
      - { series: 'holdfast_sync_source_keys{job="holdfast", instance="a", source="dc1", sync="one"}', values: "100x4 50x30" }
      - { series: 'holdfast_sync_source_keys{job="holdfast", instance="a", source="dc1", sync="two"}', values: "100x4 95x30" }
    alert_rule_test:
      - { eval_time: 6m, alertname: HoldfastSyncDenied }
      - eval_time: 7m
        alertname: HoldfastSyncDenied
        exp_alerts:
          - exp_labels: &sync_one { severity: ticket, job: holdfast, source: dc1, sync: one }
            exp_annotations:
              summary: "The sync service one may not read all keys of dc1."
              runbook: "troubleshoot/alerts.html#holdfastsyncdenied"
      - eval_time: 21m
        alertname: HoldfastSyncKeysVanished
        exp_alerts:
          - exp_labels: *sync_one
            exp_annotations:
              summary: "dc1 lists a tenth fewer keys than earlier in the last day."
              runbook: "troubleshoot/alerts.html#holdfastsynckeysvanished"

# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster is quiet
    interval: 1m
    input_series:
      - { series: 'up{job="hfcache", instance="node1"}', values: "1x600" }
      - { series: 'up{job="hfcache-light", instance="gpu1"}', values: "1x10 0x590" }
      - { series: 'hfcache_quorum{job="hfcache", instance="node1"}', values: "1x600" }
      - { series: 'hfcache_mounted{job="hfcache", instance="node1"}', values: "1x600" }
      - { series: 'hfcache_unreachable_nodes{job="hfcache", instance="node1"}', values: "0x600" }
      - { series: 'hfcache_missing_shards{job="hfcache", instance="node1"}', values: "0x600" }
      - { series: 'hfcache_damaged_shards_total{job="hfcache", instance="node1"}', values: "0x600" }
      - { series: 'hfcache_disk_free_bytes{job="hfcache", instance="node1"}', values: "900x600" }
      - { series: 'hfcache_disk_capacity_bytes{job="hfcache", instance="node1"}', values: "1000x600" }
      - { series: 'hfcache_unusable_disks{job="hfcache", instance="node1"}', values: "0x600" }
      - { series: 'hfcache_writes_fail{job="hfcache", instance="node1", reason="space"}', values: "0x600" }
      - { series: 'hfcache_metadata_differs{job="hfcache", instance="node1"}', values: "0x600" }
      - { series: 'hfcache_wanted_repositories{job="hfcache", instance="node1"}', values: "0x600" }
      - { series: 'hfcache_upstream_failing{job="hfcache", instance="node1"}', values: "0x100 1x5 0x495" }
      - { series: 'hfcache_clock_offset_seconds{job="hfcache", instance="node1"}', values: "-0.3x600" }
      - { series: 'hfcache_certificate_expiry_timestamp_seconds{job="hfcache", instance="node1"}', values: "700000x600" }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 9h }

  - name: an election is no alert, a lost majority is
    interval: 30s
    input_series:
      - { series: 'hfcache_quorum{job="hfcache", instance="node1"}', values: "1 0 1 1 1 1 1 0x20" }
    alert_rule_test:
      - { eval_time: 2m, alertname: HfcacheNoQuorum }
      - eval_time: 8m
        alertname: HfcacheNoQuorum
        exp_alerts:
          - exp_labels: { severity: critical, job: hfcache, instance: node1 }
            exp_annotations:
              summary: node1 cannot reach a majority of the cluster; its jobs cannot open files
              runbook: docs/runbook.md#hfcachenoquorum

  - name: a node that is gone, and what others say
    interval: 1m
    input_series:
      - { series: 'up{job="hfcache", instance="node2"}', values: "1 0x20" }
      - { series: 'hfcache_unreachable_nodes{job="hfcache", instance="node1"}', values: "0 1x20" }
      - { series: 'hfcache_missing_shards{job="hfcache", instance="node1"}', values: "0 7x60" }
      - { series: 'hfcache_missing_shards{job="hfcache", instance="node3"}', values: "0 5x60" }
    alert_rule_test:
      - eval_time: 5m
        alertname: HfcacheNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node2 }
            exp_annotations:
              summary: the node or the mount on node2 does not respond
              runbook: docs/runbook.md#hfcachenodedown
      - eval_time: 5m
        alertname: HfcacheNodeUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: node1 cannot reach 1 other nodes
              runbook: docs/runbook.md#hfcachenodeunreachable
      - { eval_time: 20m, alertname: HfcacheRedundancyReduced }
      - eval_time: 40m
        alertname: HfcacheRedundancyReduced
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache }
            exp_annotations:
              summary: 12 shards have been missing for half an hour; another failure may lose data
              runbook: docs/runbook.md#hfcacheredundancyreduced

  - name: backups that stop
    interval: 5m
    input_series:
      - { series: 'hfcache_backup_timestamp_seconds{job="hfcache", instance="node1"}', values: "0+300x120 36000x620" }
      - { series: 'hfcache_backup_timestamp_seconds{job="hfcache", instance="node2"}', values: "0x740" }
    alert_rule_test:
      - { eval_time: 50h, alertname: HfcacheBackupOld }
      - eval_time: 61h
        alertname: HfcacheBackupOld
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache }
            exp_annotations:
              summary: no node has saved a backup of the metadata for two days
              runbook: docs/runbook.md#hfcachebackupold

  - name: an old backup of the cache, and a token near its end
    interval: 5m
    input_series:
      - { series: 'hfcache_cache_backup_timestamp_seconds{job="hfcache", instance="node1"}', values: "1x900" }
      - { series: 'hfcache_token_expiry_timestamp_seconds{job="hfcache", instance="node1"}', values: "1296000x900" }
      - { series: 'hfcache_token_expiry_timestamp_seconds{job="hfcache", instance="node2"}', values: "0x900" }
    alert_rule_test:
      - { eval_time: 70h, alertname: HfcacheCacheBackupOld }
      - eval_time: 74h
        alertname: HfcacheCacheBackupOld
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache }
            exp_annotations:
              summary: no backup of the cache has been complete for three days
              runbook: docs/runbook.md#hfcachecachebackupold
      - { eval_time: 20h, alertname: HfcacheTokenExpires }
      - eval_time: 26h
        alertname: HfcacheTokenExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache }
            exp_annotations:
              summary: a token with which machines join expires within two weeks
              runbook: docs/runbook.md#hfcachetokenexpires

  - name: a cache that has never had a backup
    interval: 5m
    input_series:
      - { series: 'hfcache_cache_backup_overdue{job="hfcache", instance="node1"}', values: "1x500" }
      - { series: 'hfcache_cache_backup_timestamp_seconds{job="hfcache", instance="node1"}', values: "0x400 1x100" }
    alert_rule_test:
      - { eval_time: 25h, alertname: HfcacheNoCacheBackup }
      - eval_time: 31h
        alertname: HfcacheNoCacheBackup
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache }
            exp_annotations:
              summary: the cache has no backup, although it has content that cannot be downloaded again
              runbook: docs/runbook.md#hfcachenocachebackup
      - { eval_time: 35h, alertname: HfcacheNoCacheBackup }

  - name: the only gateway is in maintenance
    interval: 1m
    input_series:
      - { series: 'hfcache_downloads_fail{job="hfcache", instance="node2"}', values: "0 1x20" }
      - { series: 'hfcache_nodes_in_maintenance{job="hfcache", instance="node2"}', values: "1x20" }
    alert_rule_test:
      - { eval_time: 4m, alertname: HfcacheNoGateway }
      - eval_time: 8m
        alertname: HfcacheNoGateway
        exp_alerts:
          - exp_labels: { severity: critical, job: hfcache }
            exp_annotations:
              summary: no gateway answers, so jobs that need a new model wait and then fail
              runbook: docs/runbook.md#hfcachenogateway

  - name: a node in maintenance is quiet
    interval: 1m
    input_series:
      - { series: 'up{job="hfcache", instance="node2"}', values: "1 0x20" }
      - { series: 'hfcache_nodes_in_maintenance{job="hfcache", instance="node1"}', values: "1x10 0x20" }
      - { series: 'hfcache_unreachable_nodes{job="hfcache", instance="node1"}', values: "0x20" }
    alert_rule_test:
      - { eval_time: 9m, alertname: HfcacheNodeDown }
      - eval_time: 15m
        alertname: HfcacheNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node2 }
            exp_annotations:
              summary: the node or the mount on node2 does not respond
              runbook: docs/runbook.md#hfcachenodedown

  - name: a disk that fills up within a day
    interval: 5m
    input_series:
      - { series: 'hfcache_disk_free_bytes{job="hfcache", instance="node1"}', values: "240-1x120" }
      - { series: 'hfcache_disk_capacity_bytes{job="hfcache", instance="node1"}', values: "1000x120" }
      - { series: 'hfcache_disk_free_bytes{job="hfcache", instance="node2"}', values: "240-0.05x120" }
      - { series: 'hfcache_disk_capacity_bytes{job="hfcache", instance="node2"}', values: "1000x120" }
    alert_rule_test:
      - eval_time: 6h
        alertname: HfcacheDiskFullSoon
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: the disks of node1 are nearly full, or will be within a day
              runbook: docs/runbook.md#hfcachediskfullsoon

  - name: a quota that is used up is one alert, however many nodes see it
    interval: 1m
    input_series:
      - { series: 'hfcache_writes_fail{job="hfcache", instance="node1", reason="space"}', values: "1 0x20" }
      - { series: 'hfcache_writes_fail{job="hfcache", instance="node1", reason="quota"}', values: "0 0 1x20" }
      - { series: 'hfcache_writes_fail{job="hfcache", instance="node2", reason="quota"}', values: "0 0 1x20" }
    alert_rule_test:
      - { eval_time: 3m, alertname: HfcacheWritesFail }
      - eval_time: 5m
        alertname: HfcacheWritesFail
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, reason: quota }
            exp_annotations:
              summary: writes fail on 2 nodes for lack of quota; see `hfcache status`
              runbook: docs/runbook.md#hfcachewritesfail

  - name: a disk is not mounted after a restart
    interval: 1m
    input_series:
      - { series: 'hfcache_unusable_disks{job="hfcache", instance="node1"}', values: "0 0 1x20" }
    alert_rule_test:
      - eval_time: 10m
        alertname: HfcacheDiskUnusable
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: node1 cannot use 1 of its disks
              runbook: docs/runbook.md#hfcachediskunusable

  - name: a node has other metadata than the rest
    interval: 1m
    input_series:
      - { series: 'hfcache_metadata_differs{job="hfcache", instance="node1"}', values: "0 0 1x20" }
    alert_rule_test:
      - eval_time: 10m
        alertname: HfcacheMetadataDiffers
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: node1 has different metadata than other nodes
              runbook: docs/runbook.md#hfcachemetadatadiffers

  - name: a clock that is behind, and a certificate that expires after 8 days
    interval: 1m
    input_series:
      - { series: 'hfcache_clock_offset_seconds{job="hfcache", instance="node1"}', values: "-90x1600" }
      - { series: 'hfcache_certificate_expiry_timestamp_seconds{job="hfcache", instance="node1"}', values: "691200x1600" }
    alert_rule_test:
      - eval_time: 20h
        alertname: HfcacheClockWrong
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: the clock of node1 differs from the other nodes by 1m 30s
              runbook: docs/runbook.md#hfcacheclockwrong
      - { eval_time: 20h, alertname: HfcacheCertificateExpires }
      - eval_time: 26h
        alertname: HfcacheCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: the certificate of the Hub endpoint on node1 expires within a week
              runbook: docs/runbook.md#hfcachecertificateexpires

  - name: a gateway cannot download
    interval: 1m
    input_series:
      - { series: 'hfcache_upstream_failing{job="hfcache", instance="node1"}', values: "1x30" }
    alert_rule_test:
      - { eval_time: 5m, alertname: HfcacheUpstreamFailing }
      - eval_time: 15m
        alertname: HfcacheUpstreamFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache, instance: node1 }
            exp_annotations:
              summary: the gateway node1 has trouble with its upstream Hub; `hfcache status` shows the last error
              runbook: docs/runbook.md#hfcacheupstreamfailing

  - name: eviction is blocked for longer than a lease
    interval: 1m
    input_series:
      - { series: 'hfcache_eviction_blocked{job="hfcache", instance="node1"}', values: "1x200" }
    alert_rule_test:
      - { eval_time: 90m, alertname: HfcacheEvictionBlocked }
      - eval_time: 3h
        alertname: HfcacheEvictionBlocked
        exp_alerts:
          - exp_labels: { severity: warning, job: hfcache }
            exp_annotations:
              summary: the cache is nearly full, and nothing can be evicted; `hfcache space` shows what holds it
              runbook: docs/runbook.md#hfcacheevictionblocked

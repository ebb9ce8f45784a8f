# Alerts for Prometheus. What each one means and what to do: docs/runbook.md. Copy this file next to prometheus.yml and name it
# under `rule_files`. The job must be called hfcache, and that of light members something else.
groups:
  - name: hfcache
    rules:
      - alert: HfcacheNoQuorum
        expr: hfcache_quorum == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of the cluster; its jobs cannot open files"
          runbook: docs/runbook.md#hfcachenoquorum

      - alert: HfcacheNodeDown
        # Prometheus does not know which node is in maintenance. Others that are down cause HfcacheNodeUnreachable.
        expr: >
          (up{job="hfcache"} == 0 or hfcache_mounted == 0)
          unless on (job) (max by (job) (hfcache_nodes_in_maintenance) > 0)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "the node or the mount on {{ $labels.instance }} does not respond"
          runbook: docs/runbook.md#hfcachenodedown

      - alert: HfcacheNodeUnreachable
        expr: hfcache_unreachable_nodes > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} other nodes"
          runbook: docs/runbook.md#hfcachenodeunreachable

      - alert: HfcacheRedundancyReduced
        expr: sum by (job) (hfcache_missing_shards) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards have been missing for half an hour; another failure may lose data"
          runbook: docs/runbook.md#hfcacheredundancyreduced

      - alert: HfcacheDiskDamaged
        expr: increase(hfcache_damaged_shards_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "a disk of {{ $labels.instance }} returns damaged data"
          runbook: docs/runbook.md#hfcachediskdamaged

      - alert: HfcacheDiskUnusable
        expr: hfcache_unusable_disks > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use {{ $value }} of its disks"
          runbook: docs/runbook.md#hfcachediskunusable

      - alert: HfcacheMetadataDiffers
        expr: hfcache_metadata_differs > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has different metadata than other nodes"
          runbook: docs/runbook.md#hfcachemetadatadiffers

      - alert: HfcacheDiskFullSoon
        expr: >
          hfcache_disk_free_bytes / hfcache_disk_capacity_bytes < 0.05
          or (predict_linear(hfcache_disk_free_bytes[6h], 24 * 3600) < 0
          and hfcache_disk_free_bytes / hfcache_disk_capacity_bytes < 0.25)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the disks of {{ $labels.instance }} are nearly full, or will be within a day"
          runbook: docs/runbook.md#hfcachediskfullsoon

      - alert: HfcacheEvictionBlocked
        expr: max by (job) (hfcache_eviction_blocked) > 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "the cache is nearly full, and nothing can be evicted; `hfcache space` shows what holds it"
          runbook: docs/runbook.md#hfcacheevictionblocked

      - alert: HfcacheWritesFail
        expr: count by (job, reason) (hfcache_writes_fail > 0)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "writes fail on {{ $value }} nodes for lack of {{ $labels.reason }}; see `hfcache status`"
          runbook: docs/runbook.md#hfcachewritesfail

      - alert: HfcacheClockWrong
        expr: abs(hfcache_clock_offset_seconds) > 2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from the other nodes by {{ $value | humanizeDuration }}"
          runbook: docs/runbook.md#hfcacheclockwrong

      - alert: HfcacheCertificateExpires
        expr: hfcache_certificate_expiry_timestamp_seconds - time() < 7 * 24 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "the certificate of the Hub endpoint on {{ $labels.instance }} expires within a week"
          runbook: docs/runbook.md#hfcachecertificateexpires

      - alert: HfcacheNoGateway
        # Also in maintenance, because jobs only wait for 15 minutes.
        expr: max by (job) (hfcache_downloads_fail) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "no gateway answers, so jobs that need a new model wait and then fail"
          runbook: docs/runbook.md#hfcachenogateway

      - alert: HfcacheUpstreamFailing
        expr: hfcache_upstream_failing > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the gateway {{ $labels.instance }} has trouble with its upstream Hub; `hfcache status` shows the last error"
          runbook: docs/runbook.md#hfcacheupstreamfailing

      - alert: HfcacheBackupOld
        expr: time() - max by (job) (hfcache_backup_timestamp_seconds) > 2 * 24 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "no node has saved a backup of the metadata for two days"
          runbook: docs/runbook.md#hfcachebackupold

      - alert: HfcacheCacheBackupOld
        expr: time() - max by (job) (hfcache_cache_backup_timestamp_seconds > 0) > 3 * 24 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "no backup of the cache has been complete for three days"
          runbook: docs/runbook.md#hfcachecachebackupold

      - alert: HfcacheNoCacheBackup
        # The first nightly backup gets its chance.
        expr: max by (job) (hfcache_cache_backup_overdue) > 0 unless max by (job) (hfcache_cache_backup_timestamp_seconds) > 0
        for: 30h
        labels: { severity: warning }
        annotations:
          summary: "the cache has no backup, although it has content that cannot be downloaded again"
          runbook: docs/runbook.md#hfcachenocachebackup

      - alert: HfcacheTokenExpires
        expr: min by (job) (hfcache_token_expiry_timestamp_seconds > 0) - time() < 14 * 24 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "a token with which machines join expires within two weeks"
          runbook: docs/runbook.md#hfcachetokenexpires

      - alert: HfcacheWantedRepositories
        expr: max by (job) (hfcache_wanted_repositories) > 0
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "users asked for {{ $value }} repositories that the cluster does not have"
          runbook: docs/runbook.md#hfcachewantedrepositories

# Alerts for a sheepfs cluster and its etcd. Add this file to `rule_files` of Prometheus.
# The jobs are called `sheepfs` and `etcd`, as in operation/monitoring.md.
groups:
  # All that `sheepctl cluster status` finds, unless it is muted. It needs the alert service's metrics.
  - name: sheepfs-health
    rules:
      - alert: SheepfsHealthDown
        expr: max by (code, subject) (sheepfs_health_findings{level="down",muted="0"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Reads or writes wait or fail: {{ $labels.code }} {{ $labels.subject }}"
          description: "`sheepctl cluster status` gives the cause and the remedy."
      - alert: SheepfsHealthDegraded
        expr: max by (code, subject) (sheepfs_health_findings{level="degraded",muted="0",follows="0"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The cluster is degraded: {{ $labels.code }} {{ $labels.subject }}"
          description: "`sheepctl cluster status` gives the details and the remedy."
      - alert: SheepfsHealthRecovering
        expr: >-
          count(sheepfs_health_findings{level="degraded",muted="0",follows="1"})
          unless count(sheepfs_health_findings{level=~"down|degraded",muted="0",follows="0"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Some data still lacks copies"
          description: "`sheepctl cluster recovery` shows the progress."
      - alert: SheepfsHealthGuestFrozen
        expr: max by (code, subject) (sheepfs_health_findings{code="guest-frozen",muted="0"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A snapshot may have left the guest {{ $labels.subject }} frozen"
          description: "`sheepctl cluster status` gives its host and the remedy."
      - alert: SheepfsHealthWarning
        expr: max by (code, subject) (sheepfs_health_findings{level="warning",muted="0",code!="guest-frozen"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Backups or quotas need attention: {{ $labels.code }} {{ $labels.subject }}"
          description: "`sheepctl cluster status` gives the details and the remedy."
      - alert: SheepfsHealthUnknown
        expr: absent(sheepfs_health_known == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No alert service reports the cluster's health"
          description: "Look at etcd, and at sheepfs-alerts, which needs --metrics in ALERTS_OPTIONS."
  # From the other programs' own metrics. These rules work while etcd is down, and know no mutes.
  - name: sheepfs
    rules:
      - alert: SheepfsStopped
        expr: max(sheepfs_cluster_groups_stopped) > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} placement groups take no writes: VMs wait"
          description: "Bring the nodes that are down back. `sheepctl cluster status` names them."
      - alert: SheepfsStalled
        expr: max(sheepfs_node_stalled_vdis) > 0 or max(sheepfs_vdi_stalled) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The I/O of a disk does not move"
          description: "`sheepctl cluster status` says of which one, and why."
      - alert: SheepfsNoLeader
        expr: sum(sheepfs_node_leader) != 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes lead the cluster instead of one"
          description: "Without a leader no node is voted out. Look at etcd, then at the daemons' logs."
      - alert: SheepfsErrors
        expr: increase(sheepfs_vdi_read_errors_total[5m]) + increase(sheepfs_vdi_write_errors_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Requests of {{ $labels.vdi }} fail"
          description: "The log of the mount {{ $labels.instance }} says why."
      - alert: SheepfsLostPacks
        expr: sum(sheepfs_node_lost_packs) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} packs of cold data have too few shards to be read"
          description: "`sheepctl vdi check --deep VDI` tells whether a disk is affected."
      - alert: SheepfsFull
        expr: sheepfs_node_full > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The drive of {{ $labels.instance }} is full"
          description: "Delete disks, run fstrim in the guests, or add nodes."
      - alert: SheepfsOneCopyLeft
        expr: max(sheepfs_cluster_groups{copies!="1",good="1"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} placement groups have one good copy left"
          description: "Switch nothing off before recovery has ended: `sheepctl cluster recovery --watch`."
      - alert: SheepfsNodeDown
        expr: max(sheepfs_cluster_nodes{state="down"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down"
          description: "`sheepctl node list` names them, `sheepctl events` says what happened."
      - alert: SheepfsNodeSick
        expr: max(sheepfs_cluster_nodes_sick) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are slow, or cannot be reached by a mount"
          description: "`sheepctl cluster status` names them, and the cause."
      - alert: SheepfsProgramGone
        expr: up{job="sheepfs"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.role }} at {{ $labels.instance }} does not answer"
      - alert: SheepfsNearlyFull
        expr: sheepfs_node_free_bytes < 0.1 * sheepfs_node_size_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Less than 10 % of the drive of {{ $labels.instance }} is free"
      - alert: SheepfsCorruption
        expr: increase(sheepfs_node_corrupt_blocks_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has read damaged blocks"
          description: "They are repaired from other copies. Look at the health of this drive."
      - alert: SheepfsDamagedShards
        expr: increase(sheepfs_node_damaged_shards_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has read damaged shards"
          description: "They are rebuilt from other shards. Look at the health of this drive."
      - alert: SheepfsMetadataExportOverdue
        expr: min(sheepfs_node_export_overdue) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No host has exported the metadata lately"
          description: "Run sheepctl metadata backup on a metadata host, and look at sheepfs-export.timer."
      - alert: SheepfsBackupOverdue
        expr: sum by (target) (max by (target, vdi) (sheepfs_backup_overdue)) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} disks have no recent backup in {{ $labels.target }}"
          description: "sheepctl cluster status names them."
      - alert: SheepfsSchedulersGone
        expr: count(count_over_time(sheepfs_alerts_open[7d])) unless count(sheepfs_alerts_open)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No scheduler reports the age of backups any more"
          description: "Look at sheepfs-scheduler on each host."
      - alert: SheepfsSlowWrites
        expr: histogram_quantile(0.99, sum by (le, vdi) (rate(sheepfs_vdi_write_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One of 100 writes to {{ $labels.vdi }} takes {{ $value | humanizeDuration }} or longer"
  - name: etcd
    rules:
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The etcd at {{ $labels.instance }} has no leader"
          description: "VMs go on, but no disk is opened and no node is voted out. More than half of the members must run."
      - alert: EtcdMemberGone
        expr: up{job="etcd"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The etcd at {{ $labels.instance }} does not answer"
      - alert: EtcdNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes > 0.8 * etcd_server_quota_backend_bytes
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The database of the etcd at {{ $labels.instance }} is nearly full"
          description: "When it is full, etcd refuses all changes. sheepctl metadata compact makes room."
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The drive of the etcd at {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a sync"
          description: "It needs a drive that storage daemons do not keep busy."

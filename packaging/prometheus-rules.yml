# Alert rules for one cluster, whose hosts are scraped by the job "plasmavmc". Every host reports the counts of the whole cluster.
groups:
  - name: plasmavmc
    rules:
      - alert: PlasmaVMCServerDown
        expr: up{job="plasmavmc"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The server on {{ $labels.instance }} does not answer"}
      - alert: PlasmaVMCNoLeader
        expr: max(chainfire_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster has no leader, and so no quorum"}
      - alert: PlasmaVMCNeedsAttention
        expr: max(plasmavmc_problems{kind="needs_person"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} problems need a person: 'plasmavmc cluster status' lists them"}
      - alert: PlasmaVMCFrequentElections
        expr: max(increase(chainfire_leader_changes_total[1h])) > 5
        for: 0m
        labels: {severity: warning}
        annotations: {summary: "The leader changes often: check the network and the disks"}
      - alert: PlasmaVMCSlowDisk
        expr: histogram_quantile(0.75, rate(chainfire_fsync_seconds_bucket[10m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The system disk of {{ $labels.instance }} is too slow for the store"}
      - alert: PlasmaVMCGuestDiskFull
        expr: plasmavmc_guest_disk_ratio > 0.95
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "A file system in {{ $labels.vm }} is almost full"}

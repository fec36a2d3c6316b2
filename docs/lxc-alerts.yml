# Prometheus alert rules for lxc_autoscale_api.
# The join with lxc_autoscale_container_info adds the container's hostname as the label `name`.
groups:
  # A failed scrape or a backup can end an alert, which then fires anew.
  - name: lxc_autoscale_api
    rules:
      - alert: LxcAutoscaleApiDown
        expr: up{job="lxc_autoscale_api"} == 0
        for: 2m
      # This ignores a container with the lock `create` (a restore or clone); LxcContainerStaysLocked fires hours later.
      # A migration of over ten minutes fires this alert.
      - alert: LxcContainerDown
        expr: |
          (lxc_autoscale_container_up < lxc_autoscale_container_onboot
            unless on (job, instance, container_id) lxc_autoscale_container_locked{lock=~"backup|create"})
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 10m
      # A reused id counts as a restart, so templates for short-lived clones should not have onboot.
      - alert: LxcContainerKeepsRestarting
        expr: |
          (resets(lxc_autoscale_container_cpu_seconds_total[1h]) > 5 and lxc_autoscale_container_onboot == 1)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
      - alert: LxcContainerAtCpuLimit
        expr: |
          (rate(lxc_autoscale_container_cpu_seconds_total[5m]) / lxc_autoscale_container_cpu_limit_cores > 0.9)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 30m
      # increase() misses kills between a start and the next scrape, hence the `or`.
      - alert: LxcContainerOutOfMemory
        expr: |
          (increase(lxc_autoscale_container_oom_kills_total[15m]) > 0
            or (lxc_autoscale_container_oom_kills_total > 0 and changes(lxc_autoscale_container_up[15m]) > 0))
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
      - alert: LxcContainerWaitsForMemory
        expr: |
          (rate(lxc_autoscale_container_pressure_memory_waiting_seconds_total[5m]) > 0.5)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 10m
      # Daemons before version 1.6.18 export only the configured size, hence the `or`.
      - alert: LxcContainerDiskFull
        expr: |
          (lxc_autoscale_container_disk_usage_bytes
            / (lxc_autoscale_container_filesystem_size_bytes or lxc_autoscale_container_disk_size_bytes) > 0.85)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 2m  # so that an autoscaler can grow the disk first
      - alert: LxcMountPointFull
        expr: |
          (lxc_autoscale_container_mountpoint_usage_bytes
            / (lxc_autoscale_container_mountpoint_usage_bytes + lxc_autoscale_container_mountpoint_available_bytes) > 0.85)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
      - alert: LxcContainerStaysLocked
        expr: |
          lxc_autoscale_container_locked
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 6h
      # If you keep monthly snapshots, allow more than 30 days.
      - alert: LxcSnapshotForgotten
        expr: |
          (time() - lxc_autoscale_container_oldest_snapshot_timestamp_seconds > 30 * 86400)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
      # The last backup is missing, has failed, or is older than two days.
      # A backup that cannot begin does not count as failed. With two backup jobs, a good one can hide a failing one.
      # After a migration or rename, this can fire until the container's next backup.
      - alert: LxcContainerWithoutBackup
        expr: |
          (lxc_autoscale_container_up unless on (job, instance, container_id)
            (time() - lxc_autoscale_container_last_backup_timestamp_seconds < 2 * 86400))
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 6h  # longer than a backup takes
      # More than three failures in 15 minutes. increase() misses a first burst, hence the `or`.
      # For a day after the daemon restarts, a container's earlier failures can hide such a burst.
      - record: lxc_autoscale:scaling_failures:15m
        expr: |
          increase(lxc_autoscale_scaling_failures_total{reason!="refused"}[15m]) > 3
            or (lxc_autoscale_scaling_failures_total{reason!="refused"}
              unless last_over_time(lxc_autoscale_scaling_failures_total[1d] offset 15m)) > 3
      # For a container on another node, or one that does not exist, this alert fires without the label `name`.
      - alert: LxcScalingFails
        expr: |
          lxc_autoscale:scaling_failures:15m * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
            or on (job, instance, container_id) lxc_autoscale:scaling_failures:15m
      # An endpoint has returned the same 4xx status at least once in every 15 minutes of the last hour.
      # This ignores 404 (a client may poll a deleted container), 409 (a backup may hold a lock) and unknown paths.
      # On the node, /var/log/autoscaleapi_access.log has the client's address,
      # and /var/log/autoscaleapi.log has the reason for a forbidden change (403), unless the key is read-only.
      - alert: LxcClientKeepsBeingRefused
        expr: |
          increase(lxc_autoscale_api_requests_total{status=~"4..", status!~"404|409", endpoint!="unknown"}[15m]) > 0
        for: 1h

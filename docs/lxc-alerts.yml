# Prometheus alert rules for lxc_autoscale_api.
# The join with lxc_autoscale_container_info adds the container's hostname as the label `name`.
# No container's alert may be critical: some set-ups let a critical alert mute all warnings of its `instance`,
# which is a whole node here.
# A summary names no container, so that grouped alerts have the same summary.
groups:
  # A failed scrape or a backup can end an alert, which then fires anew.
  - name: lxc_autoscale_api
    rules:
      - alert: LxcAutoscaleApiDown
        expr: up{job="lxc_autoscale_api"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape lxc_autoscale_api.
          description: >-
            Prometheus cannot scrape the daemon on {{ $labels.instance }}, and so cannot monitor that node's containers.
      # This ignores a container with the lock `create` (a restore or clone); LxcContainerStaysLocked fires hours later.
      # A migration of over ten minutes fires this alert.
      - alert: LxcContainerDown
        expr: |
          (lxc_autoscale_container_up < lxc_autoscale_container_onboot
            unless on (job, instance, container_id) lxc_autoscale_container_locked{lock=~"backup|create"})
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A container that should start at boot is not running.
          description: >-
            Container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            is not running, although it is set to start at boot.
      # A reused id counts as a restart, so templates for short-lived clones should not have onboot.
      - alert: LxcContainerKeepsRestarting
        expr: |
          (resets(lxc_autoscale_container_cpu_seconds_total[1h]) > 5 and lxc_autoscale_container_onboot == 1)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        labels: {severity: warning}
        annotations:
          summary: A container keeps restarting, or its id keeps being reused.
          description: >-
            Container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            has recently restarted at least {{ $value | printf "%.0f" }} times, or its id has been reused.
      - alert: LxcContainerAtCpuLimit
        expr: |
          (rate(lxc_autoscale_container_cpu_seconds_total[5m]) / lxc_autoscale_container_cpu_limit_cores > 0.9)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A container is at or near its CPU limit.
          description: >-
            Container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            is using {{ $value | humanizePercentage }} of the CPU time that it may use.
      # increase() misses kills between a start and the next scrape, hence the `or`.
      - alert: LxcContainerOutOfMemory
        expr: |
          (increase(lxc_autoscale_container_oom_kills_total[15m]) > 0
            or (lxc_autoscale_container_oom_kills_total > 0 and changes(lxc_autoscale_container_up[15m]) > 0))
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        labels: {severity: warning}
        annotations:
          summary: The kernel has killed a container's process for lack of memory.
          description: >-
            In container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }},
            the kernel has killed at least one process for lack of memory.
      - alert: LxcContainerWaitsForMemory
        expr: |
          (rate(lxc_autoscale_container_pressure_memory_waiting_seconds_total[5m]) > 0.5)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A container's processes keep waiting for memory.
          description: >-
            In container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }},
            at least one process is waiting for memory {{ $value | humanizePercentage }} of the time.
      - alert: LxcContainerDiskFull
        expr: |
          (lxc_autoscale_container_disk_usage_bytes / lxc_autoscale_container_filesystem_size_bytes > 0.85)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 2m  # so that an autoscaler can grow the disk first
        labels: {severity: warning}
        annotations:
          summary: A container's root disk is short of space.
          description: >-
            The root disk of container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            is {{ $value | humanizePercentage }} full.
      - alert: LxcMountPointFull
        expr: |
          (lxc_autoscale_container_mountpoint_usage_bytes
            / (lxc_autoscale_container_mountpoint_usage_bytes + lxc_autoscale_container_mountpoint_available_bytes) > 0.85)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        labels: {severity: warning}
        annotations:
          summary: A container's mount point is short of space.
          description: >-
            {{ $labels.disk }} ({{ $labels.path }})
            of container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            is {{ $value | humanizePercentage }} full.
      - alert: LxcContainerStaysLocked
        expr: |
          lxc_autoscale_container_locked
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: A container has been locked for a long time.
          description: >-
            Container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            has had the lock "{{ $labels.lock }}" for a long time.
      # If you keep monthly snapshots, allow more than 30 days.
      - alert: LxcSnapshotForgotten
        expr: |
          (time() - lxc_autoscale_container_oldest_snapshot_timestamp_seconds > 30 * 86400)
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        labels: {severity: warning}
        annotations:
          summary: A container has an old snapshot.
          description: >-
            The oldest snapshot of container {{ $labels.container_id }} ({{ $labels.name }}) on {{ $labels.instance }}
            is {{ $value | humanizeDuration }} old.
      # The last backup is missing, has failed, or is older than two days.
      # After an early failure, such as an unavailable storage, the previous backup still counts as the last.
      # With two backup jobs, a good one can hide a failing one.
      # After a migration or rename, this can fire until the container's next backup.
      - alert: LxcContainerWithoutBackup
        expr: |
          (lxc_autoscale_container_up unless on (job, instance, container_id)
            (time() - lxc_autoscale_container_last_backup_timestamp_seconds < 2 * 86400))
            * on (job, instance, container_id) group_left (name) lxc_autoscale_container_info
        for: 6h  # longer than a backup takes
        labels: {severity: warning}
        annotations:
          summary: The daemon knows of no recent successful backup of a container.
          description: >-
            The daemon on {{ $labels.instance }} knows of no recent successful backup
            of container {{ $labels.container_id }} ({{ $labels.name }}).
            It sees only the last attempt on its own node, and none from before a rename.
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
        labels: {severity: warning}
        annotations:
          summary: Scaling requests have failed repeatedly.
          description: >-
            Requests to scale the {{ $labels.resource }} of
            {{ if eq $labels.container_id "unknown" }}an unknown container
            {{- else }}container {{ $labels.container_id }}{{ with $labels.name }} ({{ . }}){{ end }}{{ end }}
            have failed repeatedly, with the reason "{{ $labels.reason }}".
            The daemon on {{ $labels.instance }} got them; its log /var/log/autoscaleapi.log has the id and the error.
      # An endpoint has returned the same 4xx status at least once in every 15 minutes of the last hour.
      # This ignores 404 (a client may poll a deleted container), 409 (a backup may hold a lock) and unknown paths.
      # On the node, /var/log/autoscaleapi_access.log has the client's address,
      # and /var/log/autoscaleapi.log has the reason for a forbidden change (403), unless the key is read-only.
      - alert: LxcClientKeepsBeingRefused
        expr: |
          increase(lxc_autoscale_api_requests_total{status=~"4..", status!~"404|409", endpoint!="unknown"}[15m]) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The daemon keeps refusing API requests.
          description: >-
            The daemon on {{ $labels.instance }} keeps refusing requests for {{ $labels.endpoint }}
            (method {{ $labels.method }}) with the status {{ $labels.status }}.
            Its log /var/log/autoscaleapi_access.log has the address of each client.

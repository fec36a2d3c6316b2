# Settings of lxc_autoscale_api, each with its default. Only the key is required.
# After a change:  lxc_autoscale_api.py --check-config && systemctl reload lxc_autoscale_api
# Only server.host and server.port need a restart instead.

server:
  # Address to listen on: "0.0.0.0" for all IPv4, "::" for all, "127.0.0.1" for this host only.
  host: "0.0.0.0"
  # TCP port to listen on.
  port: 5000
  # Certificate and key in PEM. With both, the port speaks TLS; without TLS, it then takes keys only
  # from this host and from trusted_proxies.
  tls_certificate: ""
  tls_key: ""
  # Reverse proxies. Their X-Forwarded-For or X-Real-IP names the client.
  trusted_proxies: ["127.0.0.1", "::1"]
  # Connections open at once; one client may hold half of them.
  max_connections: 256

authentication:
  # Whether clients need a key; without one, anyone who reaches the port controls the host.
  enabled: true
  # The key that clients send as X-API-Key: at least 16 characters, as from openssl rand -hex 32.
  api_key: "your-secret-api-key"
  # More keys that are valid, for example while you replace one.
  api_keys: []
  # Keys that may only read, for example for dashboards.
  read_only_keys: []
  # Whether /metrics needs a key too: open or key.
  metrics: open

rate_limiting:
  # Whether requests are limited; those to 127.0.0.1 and ::1 never are.
  enabled: true
  # Requests that one client may send within time_window_seconds.
  max_requests_per_minute: 120
  # Length of the time window in seconds.
  time_window_seconds: 60

logging:
  # How much the main log has: DEBUG, INFO, WARNING, ERROR or CRITICAL.
  log_level: "INFO"
  # Main log: starts, stops, commands and changes.
  log_file: "/var/log/autoscaleapi.log"
  # A line for each request.
  access_log: "/var/log/autoscaleapi_access.log"
  # Warnings and errors.
  error_log: "/var/log/autoscaleapi_error.log"

containers:
  # Containers that nobody can change or clone through this API, such as [100, 101].
  protected: []
  # If there are any here, only these can be changed; a clone's new id must be here too.
  allowed: []
  # Containers that can be cloned, even if they are not in allowed, but not changed in any other way.
  clone_only: []
  # The most cores that a container can be given.
  max_cores: 128
  # The most memory that a container can be given, in MB, and the most swap.
  max_memory_mb: 1048576

proxmox:
  # Proxmox's cluster file system.
  pve_dir: "/etc/pve"
  # The kernel's control groups.
  cgroup_dir: "/sys/fs/cgroup"
  # Whether containers on other nodes of the cluster can be read and changed: auto or off.
  cluster: auto
  # Changes that run at once; 0 means two for each processor, and at least 4.
  max_commands: 0
  # Seconds after which a command that only reads is killed.
  read_timeout_seconds: 15
  # Seconds after which a client gets 504 while its change goes on.
  change_timeout_seconds: 60
  # The same for clones, snapshots, rollbacks, deletions and power requests.
  long_change_timeout_seconds: 3600

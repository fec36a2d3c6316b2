# Configuration of lxc_autoscale_api. Each setting shows its default; only api_key is required.
# To apply a change:  lxc_autoscale_api.py --check-config && systemctl reload lxc_autoscale_api
# A change of server.host or server.port needs a restart instead. Until then, the daemon stays at
# its old address, and edits that weaken its protection wait. A reload still applies the API keys
# and the section containers.
# An invalid file is reported as FILE:LINE: problem, and the daemon keeps its old configuration.
# The format is a subset of YAML (sections, key: value, lists, comments), of at most 1 MB.

server:
  # Listen address: "0.0.0.0" for all IPv4, "::" for IPv4 and IPv6, "127.0.0.1" for this host only.
  host: "0.0.0.0"
  # TCP port.
  port: 5000
  # Certificate and private key in PEM format. Setting both enables HTTPS. The port then accepts an
  # API key over plain HTTP only from this host and from trusted_proxies.
  tls_certificate: ""
  tls_key: ""
  # Reverse proxies whose X-Forwarded-For or X-Real-IP header is believed. Networks are allowed.
  # List every proxy by the address from which it connects, even if it runs on the node. Keep the
  # two defaults, or the clients of a proxy that connects from them have no rate limit.
  # A proxy must add the client's address to X-Forwarded-For. If it sets only X-Real-IP, clients
  # can forge their address.
  trusted_proxies: ["127.0.0.1", "::1"]
  # Maximum number of open connections. One client may hold half of them; loopback and trusted
  # proxies may hold all. Further ones get 503, or are closed if TLS is on. Keep-alive connections
  # last 130 s, or until a new connection needs their place.
  max_connections: 256

authentication:
  # Whether clients need an API key. If false, anyone who reaches the port can destroy data.
  enabled: true
  # The API key, at least 16 characters. Generate one with: openssl rand -hex 32
  # To keep it out of this file, remove api_key and api_keys, run systemctl edit lxc_autoscale_api,
  # enter [Service] and LoadCredential=api_key:/some/file, and restart. Also restart whenever you
  # change that file: after a reload, the old key may still work.
  api_key: "your-secret-api-key"
  # Additional API keys, for example during a key rotation. Like api_key, they override a key
  # from LoadCredential=.
  api_keys: []
  # API keys that cannot change anything, for example for dashboards.
  read_only_keys: []
  # Whether /metrics needs an API key: open or key. Even if it is open, other hosts need a key to
  # see hostnames, tags and paths.
  metrics: open

# The API keys of a role may read everything, but make only the changes (POST and DELETE) whose whole
# paths it lists; [] allows none. Each role is a section role_NAME, where NAME has letters, digits,
# - or _. If you add a setting such as pool: web, the limits of pool_keys apply as well.
# If you add a list such as vm_ids: [104, 105], the keys may change only those containers. That list
# must not be empty. Before you reload, read the rights that --check-config prints.
# role_autoscaler:
#   keys: ["KEY"]
#   changes: [/scale/cores, /scale/ram]

# API keys that reach only the members of a resource pool of Proxmox, and that may read and clone
# containers.clone_only. Their clones join the pool. A nested pool is a pool of its own.
pool_keys:
  # web: ["KEY"]
  # web/blue: ["ANOTHER_KEY"]

rate_limiting:
  # Whether requests are rate limited. Direct requests from 127.0.0.1 and ::1 are exempt, and so is
  # a scrape of an open /metrics without a key. If a trusted proxy adds the client's address, even a
  # local client is limited. If a proxy is not trusted, or does not add the client's address, its
  # clients share one limit, or have none if it connects from 127.0.0.1 or ::1.
  # Scrapes with a valid key are counted apart from other requests. A scrape with a wrong key, or
  # without a required one, also counts as an ordinary request, so that keys cannot be guessed quickly.
  enabled: true
  # Number of requests that one IPv4 address or IPv6 /64 may send within time_window_seconds.
  max_requests_per_minute: 120
  # Length of the sliding window in seconds.
  time_window_seconds: 60

# Times are UTC, and keys are redacted. If the disk is full or hangs, lines are dropped.
logging:
  # Level of the main log: DEBUG, INFO, WARNING, ERROR or CRITICAL.
  log_level: "INFO"
  # Main log: starts, stops, commands and changes.
  log_file: "/var/log/autoscaleapi.log"
  # Access log: one line per request.
  access_log: "/var/log/autoscaleapi_access.log"
  # Error log: warnings and errors.
  error_log: "/var/log/autoscaleapi_error.log"

containers:
  # Containers that cannot be changed or cloned through this daemon, such as [100, 101].
  # In a cluster, every daemon must list the important containers of all nodes.
  # This list overrides the next two.
  protected: []
  # If this list is not empty, only these containers can be changed, and clones get ids from it.
  allowed: []
  # Containers that can be cloned, even if allowed omits them, but not changed in any other way.
  # Every pool key can read and clone them, with their data.
  clone_only: []
  # Maximum number of cores that a request may set. The default is also the highest valid value.
  max_cores: 128
  # Maximum memory, and maximum swap, that a request may set, in MB. The default is also the
  # highest valid value.
  max_memory_mb: 1048576
  # Maximum size to which a request may grow a root disk or a mount point, in GB. 0 means no limit.
  max_disk_gb: 0

proxmox:
  # Mount point of Proxmox's cluster file system.
  pve_dir: "/etc/pve"
  # Mount point of the kernel's cgroups.
  cgroup_dir: "/sys/fs/cgroup"
  # Whether containers on other cluster nodes can be read and changed: auto or off.
  cluster: auto
  # A change begins only while fewer commands than this run. 0 means two per CPU, and at least 4.
  # More can run at once: a change that has begun goes on, and a command that has run for over 30 s
  # no longer counts. Clones, snapshots, rollbacks and deletions share three quarters of this
  # number, however long they run.
  max_commands: 0
  # Timeout for commands that only read, such as pct list.
  read_timeout_seconds: 15
  # Timeout after which a scaling request gets a 504 response. The change itself goes on.
  change_timeout_seconds: 60
  # The same for clones, snapshots, rollbacks, deletions and power requests.
  # This also limits how long a start waits for another that is already under way, and the wait for
  # a lock that interrupts an application container's reboot.
  long_change_timeout_seconds: 3600

# Lint rules for the Protocol Buffers files. Check them with `buf lint`.
version: v2
modules:
  - path: proto/proto
lint:
  use:
    - STANDARD
  # All packages share one directory.
  except:
    - DIRECTORY_SAME_PACKAGE
    - PACKAGE_DIRECTORY_MATCH
  # Older than this check, and their names are part of released protocols. Do not add files.
  ignore:
    - proto/proto/admin.proto
    - proto/proto/admin_cluster.proto
    - proto/proto/admin_upgrade.proto
    - proto/proto/liveness.proto
    - proto/proto/peer_log.proto
    - proto/proto/peer_ranges.proto
    - proto/proto/pgcapture.proto
    - proto/proto/raft.proto

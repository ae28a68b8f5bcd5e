//! Finds how much memory this process may use: the lowest limit of its cgroup and that cgroup's
//! ancestors (v1 or v2), and at most the machine's memory.

use std::{fs, path::Path};

/// Returns the available bytes, or `None` on a system without `/proc`.
#[must_use]
pub fn available_memory() -> Option<u64> {
    available_under(Path::new("/"))
}

fn available_under(root: &Path) -> Option<u64> {
    // A missing or unreadable file sets no limit.
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let (cgroups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let limits = mounts
        .lines()
        .filter_map(Mount::parse)
        .filter_map(|mount| mount.lowest_limit(root, &cgroups));
    limits.chain(machine_bytes(&read("proc/meminfo"))).min()
}

fn machine_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1_024)
}

/// A mounted cgroup hierarchy that can limit memory.
struct Mount<'a> {
    /// The cgroup that appears at the mount point. In a container it may be the container's own.
    cgroup: &'a str,
    point: &'a str,
    /// The controller's name in `/proc/self/cgroup`. Empty for cgroup v2.
    controller: &'static str,
    limit_files: &'static [&'static str],
}

impl<'a> Mount<'a> {
    /// Parses a line of `mountinfo`. See `proc_pid_mountinfo(5)`.
    fn parse(line: &'a str) -> Option<Self> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut filesystem = filesystem.split(' ');
        let (kind, options) = (filesystem.next()?, filesystem.nth(1)?);
        let (controller, limit_files): (_, &[_]) = match kind {
            "cgroup2" => ("", &["memory.max", "memory.high"]),
            "cgroup" if options.split(',').any(|it| it == "memory") => {
                ("memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let mut mount = mount.split(' ');
        Some(Self {
            cgroup: mount.nth(3)?,
            point: mount.next()?,
            controller,
            limit_files,
        })
    }

    fn lowest_limit(&self, root: &Path, cgroups: &str) -> Option<u64> {
        let own = cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let mut controllers = controllers.split(',');
            controllers.any(|it| it == self.controller).then_some(path)
        })?;
        let point = root.join(self.point.trim_start_matches('/'));
        let relative = Path::new(own).strip_prefix(self.cgroup).ok()?;
        let files = relative.ancestors().flat_map(|cgroup| {
            let directory = point.join(cgroup);
            self.limit_files
                .iter()
                .map(move |name| directory.join(name))
        });
        // The value `max` does not parse, and means that there is no limit.
        let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
        limits.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(cgroups: &str, mounts: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let proc = [
            ("proc/meminfo", "MemTotal:  8 kB\nMemFree:  1 kB\n"),
            ("proc/self/cgroup", cgroups),
            ("proc/self/mountinfo", mounts),
        ];
        for (path, text) in proc.iter().chain(limits) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        available_under(root.path())
    }

    #[test]
    fn the_lowest_limit_of_a_v2_cgroup_and_its_ancestors_applies() {
        let mounts = "30 24 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw\n";
        let with = |limits| available("0::/a.slice/b.service\n", mounts, limits);
        let unlimited = ("cg/a.slice/b.service/memory.max", "max\n");
        let parent = ("cg/a.slice/memory.max", "3000\n");
        let high = ("cg/a.slice/b.service/memory.high", "2000\n");
        let limits = [unlimited, parent, high];
        assert_eq!(with(&limits[..1]), Some(8_192));
        assert_eq!(with(&limits[..2]), Some(3_000));
        assert_eq!(with(&limits), Some(2_000));
    }

    #[test]
    fn a_v1_container_finds_its_limit_at_the_mount_point() {
        let cgroups = "5:cpu:/other\n4:memory:/docker/1\n0::/\n";
        let mounts = "40 36 0:36 /docker/1 /cg/memory ro - cgroup cgroup rw,memory\n";
        let with = |limit| {
            available(
                cgroups,
                mounts,
                &[("cg/memory/memory.limit_in_bytes", limit)],
            )
        };
        assert_eq!(with("4096\n"), Some(4_096));
        assert_eq!(with("9223372036854771712\n"), Some(8_192));
    }
}

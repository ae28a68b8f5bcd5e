//! Locates the Pulsar distribution and builds the Java commands that run its programs. Skips the
//! test if Pulsar is not installed.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};

use crate::skip::skip;

/// Environment variable with the path of the unpacked distribution.
const HOME_VARIABLE: &str = "PGCAPTURE_PULSAR_HOME";

/// If this variable is 1, a missing Pulsar fails the test instead of skipping it, because the
/// quickstart has installed Pulsar.
const REQUIRED: &str = "PGCAPTURE_PULSAR_REQUIRED";

/// Environment variable with an extra JVM option. The quickstart uses it to pass a class data sharing archive.
const JAVA_OPTION: &str = "PGCAPTURE_PULSAR_JAVA_OPTION";

/// A distribution's directory name is this prefix followed by the version.
const PREFIX: &str = "apache-pulsar-";

const NEXT: &str = "next: deploy/quickstart install --test";

/// The oldest Java major version that Pulsar supports.
const OLDEST_JAVA: u32 = 17;

/// From this Java version on, the JVM warns about the unsafe memory access of Netty and RocksDB
/// unless a flag allows it.
const UNSAFE_FLAG_MIN_JAVA: u32 = 23;

/// JDK packages whose internals the libraries access, passed to `--add-opens`.
const OPENED: [&str; 7] = [
    "java.base/java.io",
    "java.base/java.nio",
    "java.base/java.util.zip",
    "java.base/jdk.internal.misc",
    "java.base/jdk.internal.platform",
    "java.management/sun.management",
    "jdk.management/com.sun.management.internal",
];

const OPTIONS: [&str; 11] = [
    "--enable-native-access=ALL-UNNAMED",
    "-Djava.net.preferIPv4Stack=true",
    "-Djute.maxbuffer=10485760",
    "-Dio.netty.tryReflectionSetAccessible=true",
    "-Dorg.apache.pulsar.shade.io.netty.tryReflectionSetAccessible=true",
    "-Dbookkeeper.metadata.bookie.drivers=org.apache.pulsar.metadata.bookkeeper.PulsarMetadataBookieDriver",
    "-Dbookkeeper.metadata.client.drivers=org.apache.pulsar.metadata.bookkeeper.PulsarMetadataClientDriver",
    "-Dlog4j.shutdownHookEnabled=false",
    "-XX:+UseSerialGC",
    "-XX:+ExitOnOutOfMemoryError",
    // Without this flag, a killed JVM leaves a file outside its directory.
    "-XX:+PerfDisableSharedMem",
];

/// JVM memory limits in MiB.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    heap: u32,
    direct: u32,
}

impl Memory {
    pub(crate) const fn of(heap: u32, direct: u32) -> Self {
        Self { heap, direct }
    }
}

/// An unpacked Pulsar distribution and the Java runtime to run it with.
#[derive(Clone, Debug)]
pub(crate) struct Distribution {
    libraries: PathBuf,
    java: PathBuf,
    java_major: u32,
    is_optimized: bool,
}

/// Returns the directory in `PGCAPTURE_PULSAR_HOME` if set, otherwise the newest distribution that
/// the quickstart has unpacked.
pub(crate) fn find() -> Option<PathBuf> {
    if let Some(named) = folder_in(HOME_VARIABLE) {
        return Some(named);
    }
    let folders = fs::read_dir(unpacked()?).into_iter().flatten();
    let folders = folders.filter_map(|entry| Some(entry.ok()?.path()));
    folders
        .filter_map(|path| Some((version_in(path.file_name()?.to_str()?)?, path)))
        .max()
        .map(|(_, path)| path)
}

/// Like `find`, but reports the test as skipped if there is no distribution.
pub(crate) fn find_or_skip() -> Result<Option<PathBuf>> {
    let found = find();
    if found.is_none() {
        let is_required = env::var_os(REQUIRED).is_some_and(|value| value == "1");
        ensure!(
            !is_required,
            "Apache Pulsar is not installed, and {REQUIRED} is 1; {NEXT}"
        );
        skip(&format!("Apache Pulsar is not installed; {NEXT}"))?;
    }
    Ok(found)
}

impl Distribution {
    pub(crate) fn open(install_dir: &Path, is_optimized: bool) -> Result<Self> {
        let libraries = install_dir.join("lib");
        ensure!(
            libraries.is_dir(),
            "{HOME_VARIABLE} is {}, which does not contain Apache Pulsar; {NEXT}",
            install_dir.display()
        );
        let java = folder_in("JAVA_HOME").map(|home| home.join("bin/java"));
        let java = java.unwrap_or_else(|| "java".into());
        let output = Command::new(&java).arg("-version").output();
        let output = output.with_context(|| format!("{NEXT}: cannot run {}", java.display()))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let java_major = java_major_in(&stderr)
            .with_context(|| format!("no Java version found in {stderr:?}"))?;
        if java_major < OLDEST_JAVA {
            bail!("Pulsar needs Java {OLDEST_JAVA}, but found Java {java_major}; {NEXT}");
        }
        Ok(Self {
            libraries,
            java,
            java_major,
            is_optimized,
        })
    }

    /// Builds the command for a Pulsar program. `program` includes its space-separated arguments.
    /// `folder` is the working directory and must contain `log4j2.xml`.
    pub(crate) fn command(&self, folder: &Path, memory: Memory, program: &str) -> Command {
        let Memory { heap, direct } = memory;
        let mut command = Command::new(&self.java);
        command.current_dir(folder).args(OPTIONS);
        command.args(env::var_os(JAVA_OPTION));
        for opened in OPENED {
            command.args(["--add-opens", &format!("{opened}=ALL-UNNAMED")]);
        }
        if self.java_major >= UNSAFE_FLAG_MIN_JAVA {
            command.arg("--sun-misc-unsafe-memory-access=allow");
        }
        if !self.is_optimized {
            // Optimizing JIT compilation takes a third of the startup work, for code that then runs
            // only for seconds.
            command.args(["-XX:TieredStopAtLevel=1", "-XX:CompileThresholdScaling=5"]);
            // Verifying Pulsar's own bytecode also only slows the start.
            command.args([
                "-XX:+UnlockDiagnosticVMOptions",
                "-XX:-BytecodeVerificationRemote",
            ]);
        }
        command.args([
            format!("-Xms{heap}m"),
            format!("-Xmx{heap}m"),
            format!("-XX:MaxDirectMemorySize={direct}m"),
            // Native libraries are unpacked to the temporary directory, and are left there if the
            // process is killed.
            format!("-Djava.io.tmpdir={}", folder.display()),
            format!("-Dlog4j2.configurationFile={}/log4j2.xml", folder.display()),
        ]);
        command.arg("-cp").arg(self.libraries.join("*"));
        command.args(program.split(' '));
        command
    }
}

/// Returns the directory where `deploy/lib/pulsar.sh` unpacks distributions. All checkouts share
/// it.
fn unpacked() -> Option<PathBuf> {
    let cache = folder_in("XDG_CACHE_HOME").or_else(|| Some(folder_in("HOME")?.join(".cache")))?;
    Some(cache.join("pgcapture"))
}

/// Returns the path in an environment variable. As in a shell, an empty value counts as unset.
fn folder_in(variable: &str) -> Option<PathBuf> {
    let named = env::var_os(variable).filter(|named| !named.is_empty());
    named.map(PathBuf::from)
}

/// Parses the version in a directory name into numbers that sort in version order.
fn version_in(folder: &str) -> Option<Vec<u32>> {
    let numbers = folder.strip_prefix(PREFIX)?.split('.');
    numbers.map(|number| number.parse().ok()).collect()
}

/// Parses the major version from a line like `openjdk version "17.0.15" 2025-04-15`, ignoring any
/// preceding output.
fn java_major_in(output: &str) -> Option<u32> {
    let version = output.split_once("version \"")?.1;
    let digits = version.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_their_numbers() {
        let newer = version_in("apache-pulsar-4.0.10");
        assert!(newer > version_in("apache-pulsar-4.0.8"));
        for other in ["apache-pulsar-4.0.8.unpacking7", "postgresql-18.6"] {
            assert_eq!(version_in(other), None);
        }
    }

    #[test]
    fn the_major_version_is_parsed_from_java_output() {
        let picked = "Picked up JAVA_TOOL_OPTIONS: -Xmx1g\n";
        let output = format!("{picked}openjdk version \"17.0.15\" 2025-04-15\n");
        assert_eq!(java_major_in(&output), Some(17));
        assert_eq!(java_major_in("java version \"1.8.0_402\""), Some(1));
        assert_eq!(java_major_in("nothing"), None);
    }
}

//! CPU time and memory measurement for benchmarks, and summary statistics.
//!
//! Reads clocks and `/proc`, so it works only on Linux.

use std::{
    cell::Cell,
    fs,
    time::{Duration, Instant},
};

use anyhow::bail;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Clock ticks per second in `/proc`, fixed by the Linux ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// Interval for sampling memory usage.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Median, minimum and maximum of several runs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Spread {
    /// For an even number of values, the mean of the two middle ones.
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
}

impl Spread {
    /// Returns `None` when there are no values.
    pub(super) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let upper = *values.get(values.len() / 2)?;
        let lower = *values.get((values.len() - 1) / 2)?;
        Some(Self {
            median: f64::midpoint(lower, upper),
            min: *values.first()?,
            max: *values.last()?,
        })
    }
}

/// The processes whose CPU time is measured.
#[derive(Debug)]
pub(super) enum CpuScope {
    /// This process.
    Own,
    /// Children of this process that exit during the measurement.
    Children,
    /// Other processes, by PID.
    Processes(Vec<u32>),
    /// Servers including their child processes, by the PID of the main process.
    Servers(Vec<u32>),
}

impl CpuScope {
    /// Starts measuring.
    pub(super) fn meter(self) -> Meter {
        Meter {
            cpu: self.cpu(),
            began: Instant::now(),
            scope: self,
        }
    }

    fn cpu(&self) -> Duration {
        match self {
            Self::Own => own_cpu(),
            Self::Children => children_cpu(),
            Self::Processes(all) => all.iter().copied().map(process_cpu).sum(),
            Self::Servers(all) => all.iter().copied().map(server_cpu).sum(),
        }
    }
}

/// Measures wall-clock time and CPU time.
#[derive(Debug)]
pub(super) struct Meter {
    scope: CpuScope,
    cpu: Duration,
    began: Instant,
}

impl Meter {
    /// Returns the time used since the meter started.
    pub(super) fn read(&self) -> Cost {
        Cost {
            seconds: self.began.elapsed().as_secs_f64(),
            cpu_seconds: self.scope.cpu().saturating_sub(self.cpu).as_secs_f64(),
        }
    }
}

/// The wall-clock and CPU time of an operation.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Cost {
    /// Wall-clock time.
    pub(super) seconds: f64,
    pub(super) cpu_seconds: f64,
}

impl Cost {
    /// Returns the same wall-clock time with another process's CPU time.
    pub(super) const fn with_cpu(self, cpu_seconds: f64) -> Self {
        Self {
            cpu_seconds,
            ..self
        }
    }

    /// Returns changes per second.
    pub(super) fn rate(self, changes: u64) -> f64 {
        changes as f64 / self.seconds
    }

    /// Returns CPU seconds per million changes.
    pub(super) fn per_million(self, changes: u64) -> f64 {
        self.cpu_seconds / (changes as f64 / 1e6)
    }

    /// Returns the average number of busy CPUs.
    pub(super) fn busy(self) -> f64 {
        self.cpu_seconds / self.seconds
    }
}

pub(super) fn micros_as_ms(micros: u64) -> f64 {
    Duration::from_micros(micros).as_secs_f64() * 1e3
}

/// Returns the CPU time of all threads of this process, including finished ones.
pub(super) fn own_cpu() -> Duration {
    cpu_clock(ClockId::ProcessCPUTime)
}

/// Returns the CPU time of the calling thread.
pub(super) fn thread_cpu() -> Duration {
    cpu_clock(ClockId::ThreadCPUTime)
}

fn cpu_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    Duration::from_secs(seconds) + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}

/// Returns the CPU time of reaped child processes, at 10 ms resolution.
fn children_cpu() -> Duration {
    let ticks = proc_stat("self").map_or(0.0, |stat| stat.child_ticks);
    Duration::from_secs_f64(ticks / TICKS_PER_SECOND)
}

/// Fields of `/proc/PID/stat`.
struct ProcStat {
    parent: u32,
    /// CPU time of the process itself.
    ticks: f64,
    /// CPU time of its reaped children.
    child_ticks: f64,
}

/// Returns `None` when there is no such process.
fn proc_stat(process: &str) -> Option<ProcStat> {
    let text = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Parse after the process name, which may contain spaces. The fields are state and parent PID,
    // then from the 12th on the user and system time of the process and of its children.
    let mut fields = text.rsplit_once(')')?.1.split_whitespace().skip(1);
    let parent = fields.next()?.parse().ok()?;
    let times = fields.skip(9).take(4).map(|field| field.parse().ok());
    let times: Vec<f64> = times.collect::<Option<_>>()?;
    let (own, ended) = times.split_at_checked(2)?;
    Some(ProcStat {
        parent,
        ticks: own.iter().sum(),
        child_ticks: ended.iter().sum(),
    })
}

/// Returns the CPU time of a process plus its running and reaped children, at 10 ms resolution.
pub(super) fn server_cpu(pid: u32) -> Duration {
    let own = || proc_stat(&pid.to_string()).map_or((0.0, 0.0), |it| (it.ticks, it.child_ticks));
    loop {
        let ((_, reaped_before), running) = (own(), running_children_ticks(pid));
        let (ticks, reaped) = own();
        // Retry if a child was reaped during the scan, because it may be counted twice or not at all.
        if reaped <= reaped_before {
            return Duration::from_secs_f64((ticks + reaped + running) / TICKS_PER_SECOND);
        }
    }
}

fn running_children_ticks(pid: u32) -> f64 {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let names = processes.map(|entry| entry.file_name());
    let children = names.filter_map(|name| {
        let name = name.to_str()?;
        let is_process = name.starts_with(|first: char| first.is_ascii_digit());
        is_process.then(|| proc_stat(name)).flatten()
    });
    let children = children.filter(|stat| stat.parent == pid);
    children.map(|stat| stat.ticks).sum()
}

/// Returns the CPU time of all threads of a process, at 10 ms resolution. Zero if the process does
/// not exist.
fn process_cpu(pid: u32) -> Duration {
    let ticks = proc_stat(&pid.to_string()).map_or(0.0, |stat| stat.ticks);
    Duration::from_secs_f64(ticks / TICKS_PER_SECOND)
}

/// Returns this process's resident memory in MiB, or 0 without `/proc`.
pub(super) fn resident_mib() -> f64 {
    resident("self")
}

/// Returns a process's resident memory in MiB, or 0 if it does not exist.
pub(super) fn process_resident_mib(pid: u32) -> f64 {
    resident(&pid.to_string())
}

fn resident(process: &str) -> f64 {
    let text = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
    kib.unwrap_or_default() / 1024.0
}

/// Runs `work` and also returns the peak of `memory`, in MiB, sampled while it ran.
pub(super) async fn with_memory<T>(
    memory: impl Fn() -> f64,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, f64)> {
    let peak = Cell::new(memory());
    let watch = async {
        loop {
            peak.set(peak.get().max(memory()));
            tokio::time::sleep(MEMORY_SAMPLE_INTERVAL).await;
        }
    };
    let done = tokio::select! {
        done = work => done?,
        () = watch => bail!("the memory monitor ended unexpectedly"),
    };
    Ok((done, peak.get()))
}

/// Returns the number of CPUs available to this process.
pub(super) fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_computed_for_odd_and_even_counts() {
        assert_eq!(Spread::of([]), None);
        let odd = Spread::of([3.0, 1.0, 2.0]).unwrap();
        assert_eq!((odd.min, odd.median, odd.max), (1.0, 2.0, 3.0));
        let even = Spread::of([4.0, 1.0]).unwrap();
        assert_eq!(even.median, 2.5);
    }

    #[test]
    fn cpu_time_and_resident_memory_are_measured() {
        let before = own_cpu();
        let mut sum = 0_u64;
        while own_cpu() < before + Duration::from_millis(2) {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
        assert!(resident_mib() > 0.5);
        let own = proc_stat("self").unwrap();
        assert_eq!(own.parent, std::os::unix::process::parent_id());
        assert!(server_cpu(std::process::id()) >= children_cpu());
        assert_eq!(server_cpu(u32::MAX), Duration::ZERO);
    }
}

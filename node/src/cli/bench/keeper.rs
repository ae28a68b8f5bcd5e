//! Where the log of a measurement is kept: on the disk, or in Apache Pulsar, one of its own or one that is there.

use std::{path::Path, str::FromStr, time::Duration};

use anyhow::Context as _;
use clap::Args;
use futures_util::future::try_join_all;
use pgcapture_actors::log::{
    ChangeLog as _,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::{
    batch::Batch,
    checkpoint::Epoch,
    log_place::{InvalidLogPlace, LogPlace, PulsarTopic},
    lsn::{Lsn, PgTime},
};
use pgcapture_world::Pulsar;

use super::{measure::process_cpu, node_side::NodeSide, progress::Progress};

/// Topics that are written at once, and entries in each, before anything is measured. A JVM compiles a method well after
/// some 15,000 calls, and a round is a few thousand entries: else its compilers would take a processor in every round.
const WARM_UP: (usize, u64) = (24, 1_500);

/// Which log is measured.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Wanted {
    /// On the disk, or in topics whose names begin so.
    At(LogPlace),
    /// In a Pulsar that is started for it.
    OwnPulsar,
}

impl FromStr for Wanted {
    type Err = InvalidLogPlace;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "pulsar" => Ok(Self::OwnPulsar),
            place => place.parse().map(Self::At),
        }
    }
}

/// Arguments about the log.
#[derive(Args, Debug)]
pub(super) struct LogPlaceArgs {
    /// Where the log is kept: embedded, pulsar (a broker is started for it), or a topic, pulsar://BROKER:6650/…,
    /// whose name each run makes longer.
    #[arg(long = "log", value_name = "PLACE", default_value = "embedded")]
    place: Wanted,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Keeper {
    place: LogPlace,
    /// Ends with this value.
    own: Option<Pulsar>,
}

impl Keeper {
    pub(super) async fn start(args: &LogPlaceArgs, progress: &Progress) -> anyhow::Result<Self> {
        if let Wanted::At(place) = &args.place {
            return Ok(Self {
                place: place.clone(),
                own: None,
            });
        }
        progress.step("starting Apache Pulsar".to_owned());
        let pulsar = Pulsar::setup().optimized().start().await?;
        let pulsar = pulsar.context(
            "Apache Pulsar is not installed: run `deploy/quickstart install --test`, or name a running one with \
             --log pulsar://BROKER:6650/public/default/bench",
        )?;
        // No subscription holds what is read later.
        pulsar.keep_everything("public/default").await?;
        let keeper = Self {
            place: pulsar.topic("bench").parse()?,
            own: Some(pulsar),
        };
        progress.step("warming up Apache Pulsar".to_owned());
        let topics = (0..WARM_UP.0).filter_map(|_| keeper.new_topic());
        try_join_all(topics.map(warm_up)).await?;
        Ok(keeper)
    }

    /// Names a topic that is not there yet; `None` for a log on the disk.
    pub(super) fn new_topic(&self) -> Option<PulsarTopic> {
        let topic = self.place.topic()?;
        Some(PulsarTopic {
            name: format!("{}-{:016x}", topic.name, rand::random::<u64>()),
            ..topic.clone()
        })
    }

    /// Opens an empty log.
    pub(super) async fn open(&self, data: &Path) -> anyhow::Result<NodeSide> {
        match self.new_topic() {
            None => NodeSide::open(data),
            Some(topic) => NodeSide::open_topic(data, topic).await,
        }
    }

    /// The processor time so far of the Pulsar that was started for this.
    pub(super) fn cpu(&self) -> Option<Duration> {
        Some(self.own()?.processes().into_iter().map(process_cpu).sum())
    }

    /// The Pulsar that was started for this.
    pub(super) const fn own(&self) -> Option<&Pulsar> {
        self.own.as_ref()
    }

    /// The word for reports.
    pub(super) const fn as_str(&self) -> &'static str {
        match self.place.topic() {
            None => "embedded",
            Some(_) => "pulsar",
        }
    }
}

async fn warm_up(topic: PulsarTopic) -> anyhow::Result<()> {
    let log = PulsarLog::open(PulsarLogOptions::new(topic, "pgcapture/bench")).await?;
    let mut writer = log.open_writer(Epoch(1)).await?;
    for number in 1..=WARM_UP.1 {
        writer
            .append(Batch::progress(Lsn(number), PgTime(1)))
            .await?;
        writer.flush().await?;
    }
    Ok(())
}

//! Standbys: made by streaming, held back, promoted.

use std::fs;

use anyhow::{Context as _, Result};

use super::{Server, USER};
use crate::{folder::Folder, port::Port, wait::until};

/// From here on logical slots can be synchronised to a standby.
const FAILOVER_SLOTS_SINCE: u32 = 17;

impl Server {
    /// Makes a physical standby with a slot of its own, and starts it. From 17 on it takes over those
    /// logical slots that were made for failover; see [`Self::has_slot`].
    ///
    /// # Errors
    ///
    /// When the base backup fails or the standby does not start; says why.
    pub async fn standby(&self) -> Result<Self> {
        self.standby_with(&[]).await
    }

    /// The same with settings of its own.
    ///
    /// # Errors
    ///
    /// As for [`Self::standby`].
    pub async fn standby_with(&self, own: &[(&str, &str)]) -> Result<Self> {
        let mut standby = Self {
            process: None,
            programs: self.programs.clone(),
            port: Port::reserve()?,
            folder: Folder::within(self.setup.within.as_deref())?,
            setup: self.setup.clone(),
        };
        standby.programs.give(standby.folder.path())?;
        self.make_slot_of(&standby).await?;
        self.back_up(standby.data()).await?;
        fs::write(standby.data().join("standby.signal"), "").context("make it a standby")?;
        let conninfo = self.conninfo();
        let slot = standby.slot();
        let mut settings = vec![
            ("primary_conninfo", conninfo.as_str()),
            ("primary_slot_name", &slot),
            ("hot_standby_feedback", "on"),
        ];
        if self.major() >= FAILOVER_SLOTS_SINCE {
            settings.push(("sync_replication_slots", "on"));
        }
        settings.extend(own);
        // Not the other file: what ALTER SYSTEM has set, on this server or on one before, counts more.
        standby.configure("postgresql.auto.conf", &settings)?;
        standby.launch().await?;
        Ok(standby)
    }

    /// Cuts a standby off: from here on it lags. What it had received by then stays.
    ///
    /// # Errors
    ///
    /// When it does not let go of its server in time.
    pub async fn hold(&self) -> Result<()> {
        self.follow_at("").await?;
        self.until("SELECT count(*) FROM pg_stat_wal_receiver", "0")
            .await
    }

    /// Lets a standby follow a server, the one it had or another one of the same history.
    ///
    /// # Errors
    ///
    /// When it cannot be told, or does not begin to stream.
    pub async fn follow(&self, primary: &Self) -> Result<()> {
        primary.make_slot_of(self).await?;
        self.follow_at(&primary.conninfo()).await?;
        self.until("SELECT status FROM pg_stat_wal_receiver", "streaming")
            .await
    }

    /// Has a standby receive what comes, and replay none of it.
    ///
    /// # Errors
    ///
    /// When it does not pause.
    pub async fn pause_replay(&self) -> Result<()> {
        self.sql("SELECT pg_wal_replay_pause()").await?;
        self.until("SELECT pg_get_wal_replay_pause_state()", "paused")
            .await
    }

    /// Has it replay again.
    ///
    /// # Errors
    ///
    /// What the server says.
    pub async fn resume_replay(&self) -> Result<()> {
        self.sql("SELECT pg_wal_replay_resume()").await.map(drop)
    }

    async fn follow_at(&self, conninfo: &str) -> Result<()> {
        let set = format!("ALTER SYSTEM SET primary_conninfo = '{conninfo}'");
        self.sql(&set).await?;
        self.sql("SELECT pg_reload_conf()").await?;
        Ok(())
    }

    /// Waits until a standby has replayed everything that its server has written by now.
    ///
    /// # Errors
    ///
    /// When it does not in time.
    pub async fn caught_up(&self, primary: &Self) -> Result<()> {
        let end = primary.value("SELECT pg_current_wal_lsn()").await?;
        let query = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        self.until(&query, "t").await
    }

    /// Waits until a standby has a copy of a failover slot that survives a promotion (17+). Somebody must
    /// read the slot: one that stands still is never taken over.
    ///
    /// # Errors
    ///
    /// When there is none in time; says which slots there are.
    pub async fn has_slot(&self, slot: &str, primary: &Self) -> Result<()> {
        let query = format!(
            "SELECT count(*) FILTER (WHERE slot_name = '{slot}' AND synced AND NOT temporary) = 1, \
             string_agg(format('%s %s %s', slot_name, synced, temporary), ', ') \
             FROM pg_replication_slots"
        );
        until("a synchronised slot", async || {
            let look = async {
                // A slot is taken over once it can begin at such a record.
                primary.sql("SELECT pg_log_standby_snapshot()").await?;
                self.sql(&query).await
            };
            let rows = look.await.map_err(|error| format!("{error:#}"))?;
            let mut values = rows.into_iter().flatten().flatten();
            let is_there = values.next().is_some_and(|value| value == "t");
            let seen = values.next().unwrap_or_default();
            is_there.then_some(()).ok_or(seen)
        })
        .await
    }

    /// Ends a standby of this server and drops its slot, which would keep WAL for ever.
    ///
    /// # Errors
    ///
    /// When the server does not let go of the slot in time.
    pub async fn dismiss(&self, standby: Self) -> Result<()> {
        let slot = standby.slot();
        drop(standby);
        let is_used = format!(
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}' AND active"
        );
        self.until(&is_used, "0").await?;
        let forget = format!("SELECT pg_drop_replication_slot('{slot}')");
        self.sql(&forget).await?;
        Ok(())
    }

    /// Makes the slot that keeps WAL for a standby, if there is none yet.
    async fn make_slot_of(&self, standby: &Self) -> Result<()> {
        let slot = standby.slot();
        let make = format!(
            "SELECT pg_create_physical_replication_slot('{slot}', true) WHERE NOT EXISTS \
             (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')"
        );
        self.sql(&make).await?;
        Ok(())
    }

    /// The name of that slot.
    fn slot(&self) -> String {
        format!("standby_{}", self.port())
    }

    /// Makes a standby a primary; returns once it takes writes. The old primary knows nothing of it.
    ///
    /// # Errors
    ///
    /// When it is none, or does not become one.
    pub async fn promote(&self) -> Result<()> {
        until("a promotion", async || {
            // Replay may cancel any query of a standby, this one too.
            let asked = self.value("SELECT pg_promote(false)").await;
            asked.map_err(|error| format!("{error:#}"))
        })
        .await?;
        self.until("SELECT pg_is_in_recovery()", "f").await
    }

    /// How a standby connects; it synchronises slots through the database.
    fn conninfo(&self) -> String {
        let port = self.port();
        format!("host=127.0.0.1 port={port} user={USER} dbname=postgres")
    }
}

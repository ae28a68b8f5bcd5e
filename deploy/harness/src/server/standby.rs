//! Streaming standbys: creation, induced lag and promotion.

use std::fs;

use anyhow::{Context as _, Result};

use super::{Server, USER};
use crate::{port::Port, wait::until};

/// The first major version that can synchronise logical slots to a standby.
const FAILOVER_SLOTS_SINCE: u32 = 17;

impl Server {
    /// Creates and starts a physical standby with its own replication slot. On PostgreSQL 17 and
    /// later it synchronises the logical failover slots; see [`Self::has_slot`].
    pub async fn standby(&self) -> Result<Self> {
        self.standby_with(&[]).await
    }

    /// Like [`Self::standby`], with additional settings for the standby.
    pub async fn standby_with(&self, own: &[(&str, &str)]) -> Result<Self> {
        let mut standby = Self {
            process: None,
            programs: self.programs.clone(),
            port: Port::reserve()?,
            folder: self.setup.folder()?,
            setup: self.setup.clone(),
        };
        standby.programs.chown(standby.folder.path())?;
        self.create_slot_for(&standby).await?;
        self.back_up(standby.data()).await?;
        fs::write(standby.data().join("standby.signal"), "").context("create standby.signal")?;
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
        // Use `postgresql.auto.conf`, because values that ALTER SYSTEM set on this server or an
        // earlier one override `postgresql.conf`.
        standby.configure("postgresql.auto.conf", &settings)?;
        standby.launch().await?;
        Ok(standby)
    }

    /// Disconnects this standby from its primary, so that it lags. It keeps the WAL that it has
    /// already received.
    pub async fn stop_streaming(&self) -> Result<()> {
        self.follow_at("").await?;
        self.until("SELECT count(*) FROM pg_stat_wal_receiver", "0")
            .await
    }

    /// Points this standby at `primary` and waits until it streams. `primary` can be its previous
    /// primary or another server with the same history.
    pub async fn follow(&self, primary: &Self) -> Result<()> {
        primary.create_slot_for(self).await?;
        self.follow_at(&primary.conninfo()).await?;
        self.until("SELECT status FROM pg_stat_wal_receiver", "streaming")
            .await
    }

    /// Pauses replay on this standby. It continues to receive WAL.
    pub async fn pause_replay(&self) -> Result<()> {
        self.sql("SELECT pg_wal_replay_pause()").await?;
        self.until("SELECT pg_get_wal_replay_pause_state()", "paused")
            .await
    }

    pub async fn resume_replay(&self) -> Result<()> {
        self.sql("SELECT pg_wal_replay_resume()").await.map(drop)
    }

    async fn follow_at(&self, conninfo: &str) -> Result<()> {
        let set = format!("ALTER SYSTEM SET primary_conninfo = '{conninfo}'");
        self.sql(&set).await?;
        self.sql("SELECT pg_reload_conf()").await?;
        Ok(())
    }

    /// Waits until this standby has replayed all WAL that `primary` has written so far.
    pub async fn caught_up(&self, primary: &Self) -> Result<()> {
        let end = primary.value("SELECT pg_current_wal_lsn()").await?;
        let query = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        self.until(&query, "t").await
    }

    /// Waits until this standby has a copy of a failover slot that survives promotion (PostgreSQL
    /// 17+). A client must be reading the slot, because a slot that does not advance is never
    /// synchronised.
    ///
    /// # Errors
    ///
    /// Fails on a timeout, listing the standby's slots.
    pub async fn has_slot(&self, slot: &str, primary: &Self) -> Result<()> {
        let query = format!(
            "SELECT count(*) FILTER (WHERE slot_name = '{slot}' AND synced AND NOT temporary) = 1, \
             string_agg(format('%s %s %s', slot_name, synced, temporary), ', ') \
             FROM pg_replication_slots"
        );
        until("a synchronised slot", async || {
            let polling = async {
                // The slot is synchronised only once it can restart from a standby snapshot record.
                primary.sql("SELECT pg_log_standby_snapshot()").await?;
                self.sql(&query).await
            };
            let rows = polling.await.map_err(|error| format!("{error:#}"))?;
            let mut values = rows.into_iter().flatten().flatten();
            let is_there = values.next().is_some_and(|value| value == "t");
            let seen = values.next().unwrap_or_default();
            is_there.then_some(()).ok_or(seen)
        })
        .await
    }

    /// Stops a standby of this server and drops its slot, which would otherwise retain WAL forever.
    pub async fn remove_standby(&self, standby: Self) -> Result<()> {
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

    /// Creates the physical slot that retains WAL for a standby, unless it exists.
    async fn create_slot_for(&self, standby: &Self) -> Result<()> {
        let slot = standby.slot();
        let make = format!(
            "SELECT pg_create_physical_replication_slot('{slot}', true) WHERE NOT EXISTS \
             (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')"
        );
        self.sql(&make).await?;
        Ok(())
    }

    /// Returns the name of this standby's slot on its primary.
    fn slot(&self) -> String {
        format!("standby_{}", self.port())
    }

    /// Promotes this standby, and returns once it accepts writes. The old primary is not notified.
    pub async fn promote(&self) -> Result<()> {
        until("a promotion", async || {
            // Retry, because a recovery conflict can cancel any query on a standby, including this
            // one.
            let result = self.value("SELECT pg_promote(false)").await;
            result.map_err(|error| format!("{error:#}"))
        })
        .await?;
        self.until("SELECT pg_is_in_recovery()", "f").await
    }

    /// Returns the `primary_conninfo` for a standby. It includes a database, which slot
    /// synchronisation needs.
    fn conninfo(&self) -> String {
        let port = self.port();
        format!("host=127.0.0.1 port={port} user={USER} dbname=postgres")
    }
}

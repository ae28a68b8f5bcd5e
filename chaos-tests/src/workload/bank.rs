//! Bank workload: each transaction moves money between two to four accounts, and the total never
//! changes.
//!
//! Transfers are not journaled. Only the total is checked.

use std::time::Duration;

use anyhow::{Context, Result};
use pgcapture_harness::{Session, is_outcome_unknown};
use rand::{RngExt as _, rngs::StdRng};

use super::schema::{ACCOUNTS, BALANCE};
use crate::task_group::PhaseSignal;

/// Pause between two transfers.
const PAUSE: Duration = Duration::from_millis(20);

/// Inserts the accounts in one transaction. Call it once, after capture has started.
pub(super) async fn open_accounts(sql: &Session) -> Result<()> {
    let statement =
        "INSERT INTO public.accounts SELECT g, $1 FROM generate_series(1, $2::int) AS g";
    let count = i32::try_from(ACCOUNTS)?;
    sql.execute(statement, &[&BALANCE, &count])
        .await
        .context("open the accounts")?;
    Ok(())
}

/// Runs transfers until stopped. `pause_factor` multiplies the pause between them.
pub(super) async fn transfer(
    dsn: String,
    pause_factor: u32,
    mut rng: StdRng,
    shift: PhaseSignal,
) -> Result<()> {
    let mut sql = Session::connect_with_retry(&dsn).await?;
    while shift.may_work().await {
        match transfer_once(&sql, &mut rng).await {
            Ok(()) => {}
            Err(error) if is_outcome_unknown(&error) => {
                sql = Session::connect_with_retry(&dsn).await?;
            }
            Err(error) => return Err(error).context("transfer"),
        }
        tokio::time::sleep(PAUSE * pause_factor).await;
    }
    Ok(())
}

async fn transfer_once(sql: &Session, rng: &mut StdRng) -> Result<(), tokio_postgres::Error> {
    sql.client.batch_execute("BEGIN").await?;
    let transfers = rng.random_range(1..=2);
    for _ in 0..transfers {
        let from = rng.random_range(1..=ACCOUNTS);
        let to = 1 + from % ACCOUNTS;
        let amount = rng.random_range(1..=50_i64);
        for (account, change) in [(from, -amount), (to, amount)] {
            let account = i32::try_from(account).unwrap_or(1);
            let statement = "UPDATE public.accounts SET balance = balance + $1 WHERE id = $2";
            sql.execute(statement, &[&change, &account]).await?;
        }
    }
    sql.client.batch_execute("COMMIT").await
}

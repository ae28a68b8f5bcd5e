//! The tables of a trial.
//!
//! The `public` schema is captured. The `witness` schema is not: it shows whether a transaction
//! with an unknown outcome committed on the source.

pub const ACCOUNTS: u32 = 20;

/// Initial balance of each account.
pub const BALANCE: i64 = 1_000;

/// Creates all tables. Run it once per database.
pub const CREATE: &str = "
    CREATE TABLE public.ledger (
        writer int NOT NULL,
        id bigint NOT NULL,
        n bigint NOT NULL,
        tx bigint NOT NULL,
        pad text NOT NULL,
        PRIMARY KEY (writer, id)
    );
    CREATE TABLE public.accounts (id int PRIMARY KEY, balance bigint NOT NULL);
    CREATE TABLE public.marker (id bigint PRIMARY KEY);
    CREATE SCHEMA witness;
    CREATE TABLE witness.committed (
        writer int NOT NULL,
        tx bigint NOT NULL,
        PRIMARY KEY (writer, tx)
    );
";

//! Backup files: how they are written, which of them a restore rejects, and what they omit.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use pgcapture_harness::{CommandOutput, Harness, Node, Result, Server};
use tokio::process::Command;

use super::backups::{ACCEPT, BACKUP, RESTORE, lose, restore};
use crate::{PROGRAM, T};

/// Appends the checksum with which every backup ends.
async fn seal(path: &Path) -> Result<()> {
    let mut command = Command::new("sha256sum");
    command.arg(path);
    let sum = CommandOutput::of(command).await?.stdout;
    let mut bytes = fs::read(path)?;
    for digits in sum.as_bytes()[..64].chunks(2) {
        bytes.push(u8::from_str_radix(str::from_utf8(digits)?, 16)?);
    }
    Ok(fs::write(path, bytes)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_replaces_only_a_backup_and_a_restore_rejects_bad_files() -> Result<()> {
    let mut node = Node::start(PROGRAM).await?;
    let saved = node.json(BACKUP).await?;
    let bytes = fs::read(node.file("backup"))?;
    assert_eq!(saved["size_bytes"], bytes.len(), "{saved}");
    fs::set_permissions(node.file("backup"), fs::Permissions::from_mode(0o644))?;
    node.run(&format!(
        "{BACKUP} # saved 0 source(s)
         cluster backup - # PGCBACKUP
         cluster backup $CONFIG # 1: PGC-R24 … is not a backup
         cluster backup $FOLDER # 1: PGC-R24 … not a regular file
         cluster backup $FOLDER/missing/backup # 1: PGC-R24
         {RESTORE} --yes # 7: PGC-R21 … node.redb
         {RESTORE} --yes --set node.data_dir=$FOLDER/other # 7: PGC-R22 … is n1 still running?"
    ))
    .await?;
    assert_eq!(
        fs::metadata(node.file("backup"))?.permissions().mode() & 0o777,
        0o600
    );
    lose(&mut node).await?;
    let before = fs::read(node.file("backup"))?;
    node.run(&format!("{BACKUP} # 6: PGC-N07")).await?;
    assert_eq!(fs::read(node.file("backup"))?, before);
    for entry in fs::read_dir(node.file(""))? {
        let name = entry?.file_name();
        assert!(!name.to_string_lossy().starts_with(".pgcapture-backup"));
    }

    let (mut corrupt, mut newer) = (bytes.clone(), bytes[..bytes.len() - 32].to_vec());
    corrupt[bytes.len() / 2] ^= 1;
    newer["PGCBACKUP".len()] = 200;
    fs::write(node.file("empty"), "")?;
    fs::write(node.file("truncated"), &bytes[..bytes.len() - 1])?;
    fs::write(node.file("corrupt"), corrupt)?;
    fs::write(node.file("newer"), newer)?;
    seal(&node.file("newer")).await?;
    node.run(&format!(
        "cluster restore $FOLDER/missing -c $CONFIG --yes # 1: PGC-R19 … No such file
         cluster restore $FOLDER -c $CONFIG --yes # 1: PGC-R19 … not a regular file
         cluster restore $FOLDER/empty -c $CONFIG --yes # 1: PGC-R19 … is empty
         cluster restore $CONFIG -c $CONFIG --yes # 1: PGC-R19 … not a pgcapture backup
         cluster restore $FOLDER/truncated -c $CONFIG --yes # 1: PGC-R19 … checksum
         cluster restore $FOLDER/corrupt -c $CONFIG --yes # 1: PGC-R19 … checksum
         cluster restore $FOLDER/newer -c $CONFIG --yes # 1: PGC-R20 … format 200
         {RESTORE} # 7: nothing was done … --yes
         {RESTORE} --yes --dry-run # make node n1 the first node"
    ))
    .await?;
    assert!(!node.data().exists() && !node.file("other").exists());
    restore(
        &mut node,
        "",
        "Do not restore the backup on the other nodes",
    )
    .await?;
    assert_ne!(node.json(BACKUP).await?["cluster"], saved["cluster"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_password_stays_out_of_the_backup_and_the_restore_asks_for_it() -> Result<()> {
    const PASSWORD: &str = "canary-77c1";
    let server = Server::setup().hba("host all,replication reader all scram-sha-256");
    let mut harness = Harness::bare(server, Node::setup(PROGRAM)).await?;
    let role = format!("CREATE ROLE reader LOGIN REPLICATION SUPERUSER PASSWORD '{PASSWORD}'");
    harness.server.sql(&role).await?;
    let url = harness.server.url("postgres");
    let url = url.replace("postgres@", &format!("reader:{PASSWORD}@"));
    harness.node.set("URL", &url);
    harness.captures(T, "").await?;
    let saved = format!("{BACKUP} # not in the backup … secrets/shop");
    harness.node.run(&saved).await?;
    let bytes = fs::read(harness.node.file("backup"))?;
    assert!(!String::from_utf8_lossy(&bytes).contains(PASSWORD));

    // Another machine, with another path to its data directory.
    let mut new = Node::setup(PROGRAM).create()?;
    fs::write(new.file("backup"), bytes)?;
    let file = new.data().join("secrets/shop");
    fs::create_dir_all(new.data().join("secrets"))?;
    fs::write(&file, format!("{PASSWORD}\n"))?;
    // Even `--force` does not allow a restore while another node is reading the slot.
    let running = format!("{RESTORE} --yes --force # 7: PGC-R22 … is reading slot shop_pgcapture");
    new.run(&running).await?;
    lose(&mut harness.node).await?;
    fs::remove_file(&file)?;
    let asked = format!(
        "{RESTORE} --yes # 6: PGC-R23 … write it to {}",
        file.display()
    );
    new.run(&asked).await?;
    let plan = new.run(&format!("{RESTORE} --dry-run")).await?.stdout;
    assert!(
        plan.contains("source shop: cannot be inspected without its password"),
        "{plan}"
    );
    assert!(!plan.contains("correct its address"), "{plan}");
    fs::write(&file, format!("{PASSWORD}\n"))?;
    restore(&mut new, "--paused", "source shop: is paused").await?;
    new.until_state("shop", "paused").await?;
    new.run("source resume shop").await?;
    new.until_state("shop", "halted").await?;
    new.run(ACCEPT).await?;
    new.until_state("shop", "following").await.map(drop)
}

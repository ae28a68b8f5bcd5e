//! Corruption tests. A corrupt store file must either be rejected with its path and a next step, or
//! still hold all acknowledged data. Wrong data is never returned.

use super::*;

/// The contents of a store, for comparison.
#[derive(Debug, PartialEq, Eq)]
struct Contents {
    state: State,
    cursors: Vec<(SubscriptionId, Cursor)>,
    vote: Option<Vec<u8>>,
    entries: Vec<(u64, Vec<u8>)>,
}

const ENTRIES: u64 = 200;

fn contents(store: &Store) -> Contents {
    let owned = |(id, cursor): (&SubscriptionId, &Arc<Cursor>)| (id.clone(), Cursor::clone(cursor));
    Contents {
        state: State::clone(&store.state().borrow()),
        cursors: store.with_cursors(|cursors| cursors.iter().map(owned).collect()),
        vote: store.meta(MetaKey::Vote).unwrap(),
        entries: store.entries((0, u64::MAX), usize::MAX).unwrap(),
    }
}

/// Returns an open store with some data of every kind.
async fn filled(folder: &Path) -> Store {
    let store = Store::open(folder).unwrap();
    let add = Command::AddSource(Box::new(source("shop")));
    store.propose(add).await.unwrap();
    for index in 0..ENTRIES {
        let entry = (index, vec![index as u8; 300]);
        store.write_log(&[LogWrite::Append(vec![entry])]).unwrap();
    }
    store
        .save(vec![(subscription("a"), cursor(7))])
        .await
        .unwrap();
    store
        .write_log(&[LogWrite::Set(MetaKey::Vote, vec![9; 20])])
        .unwrap();
    store
}

/// Opens a store from these file contents and a copy of the attestation file.
fn open(bytes: &[u8], attested: &Path) -> Result<Contents, StoreError> {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("node.redb"), bytes).unwrap();
    fs::copy(attested, folder.path().join("node.attested")).unwrap();
    Store::open(folder.path()).map(|store| contents(&store))
}

#[track_caller]
fn assert_rejected(error: &StoreError) {
    assert_eq!(error.error_code().code, "PGC-N05", "{error}");
    let text = error.to_string();
    assert!(text.starts_with("PGC-N05: "), "{text}");
    assert!(text.contains("/node.redb: "), "{text}");
    let next = error.error_code().next;
    assert!(next.contains("cluster remove"), "{next}");
}

#[tokio::test]
async fn a_truncated_store_file_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let store = filled(folder.path()).await;
    let file = folder.path().join("node.redb");
    let attested = folder.path().join("node.attested");
    // Test the file both as a crash leaves it and after a clean close.
    let crashed = fs::read(&file).unwrap();
    let expected = contents(&store);
    assert_eq!(open(&crashed, &attested).unwrap(), expected);
    drop(store);
    let clean = fs::read(&file).unwrap();
    assert_eq!(open(&clean, &attested).unwrap(), expected);
    for bytes in [crashed, clean] {
        for cut in [
            1,
            7,
            511,
            4_096,
            bytes.len() / 2,
            bytes.len() - 100,
            bytes.len(),
        ] {
            let short = &bytes[..bytes.len() - cut];
            assert_rejected(&open(short, &attested).unwrap_err());
        }
    }
}

#[tokio::test]
async fn a_flipped_bit_is_refused_or_harmless_wherever_it_is() {
    const PAGE: usize = 4_096;
    let folder = tempfile::tempdir().unwrap();
    let store = filled(folder.path()).await;
    let (file, attested) = (
        folder.path().join("node.redb"),
        folder.path().join("node.attested"),
    );
    let crashed = fs::read(&file).unwrap();
    let expected = contents(&store);
    drop(store);
    let clean = fs::read(&file).unwrap();
    for bytes in [crashed, clean] {
        let mut rejected = 0;
        // Flip bits densely in the header on the first page, where every bit matters, and at sample
        // offsets in the other non-empty pages.
        let header = (0..320).step_by(3);
        let is_empty = |page: &usize| {
            bytes[*page..(*page + PAGE).min(bytes.len())]
                .iter()
                .all(|it| *it == 0)
        };
        let pages: Vec<usize> = (PAGE..bytes.len())
            .step_by(PAGE)
            .filter(|page| !is_empty(page))
            .collect();
        let rows = pages.iter().flat_map(|page| [*page + 2, *page + 700]);
        for offset in header.chain(rows) {
            let mut damaged = bytes.clone();
            damaged[offset] ^= 1 << (offset % 8);
            match open(&damaged, &attested) {
                Ok(contents_read) => assert_eq!(
                    contents_read, expected,
                    "a flipped bit at {offset} was not detected"
                ),
                Err(error) => {
                    rejected += 1;
                    assert!(
                        matches!(
                            error,
                            StoreError::Damaged { .. } | StoreError::NewerVersion { .. }
                        ),
                        "{error:?}"
                    );
                }
            }
        }
        assert!(rejected > 10, "{rejected} refused of {} pages", pages.len());
    }
}

#[tokio::test]
async fn a_stale_copy_of_the_store_is_rejected_unless_overridden() {
    let folder = tempfile::tempdir().unwrap();
    drop(filled(folder.path()).await);
    let file = folder.path().join("node.redb");
    let older = fs::read(&file).unwrap();
    let store = Store::open(folder.path()).unwrap();
    store
        .write_log(&[LogWrite::Set(MetaKey::Vote, vec![10])])
        .unwrap();
    drop(store);
    fs::write(&file, older).unwrap();
    for _ in 0..2 {
        let error = Store::open(folder.path()).unwrap_err();
        assert_rejected(&error);
        assert!(error.to_string().contains("is missing"), "{error}");
    }
    fs::remove_file(folder.path().join("node.attested")).unwrap();
    Store::open(folder.path()).unwrap();
}

#[tokio::test]
async fn a_lagging_write_count_is_not_treated_as_corruption() {
    let folder = tempfile::tempdir().unwrap();
    let attested = folder.path().join("node.attested");
    let store = filled(folder.path()).await;
    let late = fs::read(&attested).unwrap();
    store
        .write_log(&[LogWrite::Set(MetaKey::Vote, vec![11])])
        .unwrap();
    assert_ne!(fs::read(&attested).unwrap(), late);
    drop(store);
    fs::write(&attested, &late).unwrap();
    let store = Store::open(folder.path()).unwrap();
    assert_eq!(store.meta(MetaKey::Vote).unwrap(), Some(vec![11]));
    // Opening the store updates the attestation file.
    assert_ne!(fs::read(&attested).unwrap(), late);
}

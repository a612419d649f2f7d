//! A missing, truncated or altered file, a broken chain and a newer format are errors that name the file.

use esker_client::ErrorKind;

use super::*;
use crate::{S3Options, show};

/// A full backup and an increment, with files of every kind. Returns their ids.
async fn two_backups(bucket: &Bucket) -> (String, String) {
    let records = vec![(Section::Base, put("a", "1")), (Section::RawWrite, put("z", "2"))];
    let full = bucket.write(Layer { timestamp: 10, records, ..Layer::default() }).await;
    let records = vec![(Section::Versions, put("b", "3").with_commit_ts(Timestamp(15)))];
    let layer = Layer { timestamp: 20, parent: Some(full.clone()), records, ..Layer::default() };
    (full, bucket.write(layer).await)
}

/// Requires that verification, and reading as a restore does, both fail with the file's name.
async fn assert_found(bucket: &Bucket, id: &str, file: &str, change: &str) {
    let error = bucket.verify_error().await.to_string();
    assert!(error.contains(&format!("memory/{file} ")), "{file} {change}: {error}");
    // A restore checks sizes and metadata before it reads records.
    if change == "extended" || file.ends_with(".pb") {
        return;
    }
    let mut errors = Vec::new();
    for space in Space::ALL {
        errors.extend(bucket.read(id, space, &KeyRange::all(), 20).await.err());
    }
    let error = errors.first().map(Error::to_string).unwrap_or_default();
    assert!(error.contains(&format!("memory/{file}")), "{file} {change}: {error}");
}

#[tokio::test]
async fn every_change_of_every_file_is_found() {
    let bucket = Bucket::new();
    let (_, id) = two_backups(&bucket).await;
    let files = bucket.files().await;
    assert_eq!(files.len(), 10, "{files:?}");
    for file in &files {
        let content = bucket.location.read(file).await.expect("it is listed");
        let step = if file.ends_with(".json") { 23 } else { 1 };
        for at in (0..content.len()).step_by(step) {
            let mut altered = content.to_vec();
            altered[at] ^= 1;
            bucket.replace(file, altered).await;
            assert_found(&bucket, &id, file, &format!("altered at {at}")).await;
            bucket.replace(file, content.slice(..at)).await;
            assert_found(&bucket, &id, file, &format!("truncated to {at}")).await;
        }
        bucket.replace(file, [&content[..], b"\n"].concat()).await;
        assert_found(&bucket, &id, file, "extended").await;
        bucket.location.remove(file).await.expect("memory removes it");
        assert_found(&bucket, &id, file, "removed").await;
        bucket.replace(file, content).await;
    }
    let verified = verify(&bucket.location, None, &Progress::new()).await.expect("all is back");
    assert_eq!((verified.totals.txn_records, verified.totals.raw_records), (2, 1));
}

#[tokio::test]
async fn verification_names_all_faulty_files() {
    let bucket = Bucket::new();
    two_backups(&bucket).await;
    let mut files = bucket.files().await;
    files.retain(|file| file.ends_with(".data"));
    for file in &files {
        bucket.replace(file, "junk").await;
    }
    let error = bucket.verify_error().await;
    assert_eq!(error.kind(), ErrorKind::Corruption);
    assert!(files.iter().all(|file| error.to_string().contains(file)), "{error}");
}

#[tokio::test]
async fn an_increment_on_a_missing_or_replaced_backup_is_broken() {
    let bucket = Bucket::new();
    let (full, second) = two_backups(&bucket).await;
    let third = bucket.add(30, Some(&second)).await;
    bucket.location.remove_folder(&full).await.expect("memory removes it");
    assert_eq!(bucket.states().await, [State::Broken, State::Broken]);
    let error = show(&bucket.location, Some(&third)).await.expect_err("it is broken").to_string();
    assert!(
        error.contains(&format!("is broken: memory/{full}/manifest.json is missing")),
        "{error}"
    );

    assert_eq!(bucket.add(10, None).await, full);
    assert_eq!(bucket.states().await, [State::Complete, State::Broken, State::Broken]);
    let error = Chain::load(&bucket.location, &third).await.expect_err("it is broken").to_string();
    assert!(error.contains(&format!("{full}/manifest.json is not the manifest")), "{error}");
}

#[tokio::test]
async fn a_newer_format_is_refused_as_such() {
    let bucket = Bucket::new();
    let id = bucket.add(10, None).await;
    bucket.replace(&format!("{id}/{MANIFEST}"), r#"{"format": 3, "layers": []}"#).await;
    assert_eq!(bucket.states().await, [State::Unreadable]);
    let error = bucket.verify_error().await;
    assert_eq!(error.kind(), ErrorKind::NewerFormat);
    assert!(error.to_string().contains("manifest.json has format 3"), "{error}");
}

#[tokio::test]
async fn a_partial_backup_is_never_complete_and_other_files_are_ignored() {
    let bucket = Bucket::new();
    bucket.replace("notes/readme.txt", "text").await;
    assert!(bucket.verify_error().await.to_string().contains("holds no backup"));
    let partial = bucket.begin(10, None, 300).await;
    assert_eq!(bucket.states().await, [State::Incomplete]);
    assert!(bucket.verify_error().await.to_string().contains("is incomplete"));

    let complete = bucket.add(5, None).await;
    let verified = verify(&bucket.location, None, &Progress::new()).await.expect("one is whole");
    assert_eq!((verified.backups, verified.incomplete), (vec![complete], vec![partial]));
}

#[tokio::test]
async fn a_folder_is_named_by_its_path_or_its_url() {
    let root = tempfile::tempdir().expect("there is a temporary folder");
    let (path, s3) = (format!("{}/a b/ü#1", root.path().display()), S3Options::default());
    let error = Location::open(&path, &s3).expect_err("it does not exist");
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    let made = Location::create(&path, &s3).expect("it is made");
    made.write("x/y", Bytes::from("content")).await.expect("it is written");
    let url = format!("FILE://{}/../{}/", path.replace(' ', "%20"), "%C3%BC%231");
    let opened = Location::open(&url, &s3).expect("it exists");
    assert_eq!(opened.read("x/y").await.expect("it is there"), "content");
    for wrong in ["", "file://relative", "gs://bucket", "https://example.test/x"] {
        assert_eq!(Location::open(wrong, &s3).expect_err(wrong).kind(), ErrorKind::InvalidInput);
    }
}

#[tokio::test]
async fn a_folder_takes_a_new_file_only_once() {
    let root = tempfile::tempdir().expect("there is a temporary folder");
    let location = Location::open(&root.path().to_string_lossy(), &S3Options::default());
    let location = location.expect("it exists");
    location.write_new("x/y", "first".into()).await.expect("it is new");
    let error = location.write_new("x/y", "second".into()).await.expect_err("it exists");
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
    assert_eq!(location.read("x/y").await.expect("it is there"), "first");
    assert_eq!(std::fs::read_dir(root.path().join("x")).expect("it exists").count(), 1);
}

//! The data directory: its lock, its owner, its format, and the refusal of incomplete ones.

use std::fs;
use std::path::Path;

use esker_engine::{
    Cf, DataDir, DirError, EngineOptions, Engines, Ident, Kind, KvBatch, LogBatch, forbid_rollback,
};

const OURS: Ident = Ident { cluster_id: 7_000_000_000_000_000_001, store_id: 4 };

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary folder")
}

fn open(path: &Path) -> Result<DataDir, DirError> {
    DataDir::open(path, Kind::Store)
}

/// Opens and starts a directory, as a store does.
fn started(path: &Path) -> Result<(DataDir, Engines), DirError> {
    let mut directory = open(path)?;
    let engines = directory.open_engines(&EngineOptions::default())?;
    if directory.ident().is_none() {
        directory.bootstrap(OURS, 9, &engines)?;
    }
    directory.begin(&engines)?;
    Ok((directory, engines))
}

/// Starts a store `times` times, each time with a write that is acknowledged.
fn used(path: &Path, times: u64) {
    for n in 0..times {
        let (_directory, engines) = started(path).expect("a start");
        let mut log = LogBatch::new();
        log.append(1, n, b"entry");
        engines.log.write(&log).expect("a write");
        let mut kv = KvBatch::new();
        kv.put(Cf::Default, b"key", b"value");
        engines.kv.write(&kv).expect("a write");
        engines.kv.record_log_sequence(engines.log.sequence()).expect("a write");
        engines.kv.persist().expect("a flush");
    }
}

fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("a folder");
    }
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy(&entry.path(), &target)
        } else {
            fs::copy(entry.path(), target).expect("a file");
        }
    }
}

/// Expects that a start is refused, with one line that says which part is at fault and what to do.
/// Returns the line.
fn assert_incomplete(path: &Path, part: &str) -> String {
    let line =
        started(path).err().unwrap_or_else(|| panic!("{part} at fault was not seen")).to_string();
    assert!(line.contains("store 4 of cluster 7000000000000000001"), "{line}");
    assert!(line.contains(&path.join(part).display().to_string()), "{line}");
    assert!(line.contains("--replace") && !line.contains('\n'), "{line}");
    line
}

/// Expects a refusal whose message is one line with the path in it.
fn refused(path: &Path) -> DirError {
    let error = open(path).expect_err("a refusal");
    let line = error.to_string();
    assert!(line.contains(&path.display().to_string()), "{line}");
    assert!(!line.contains('\n'), "{line}");
    error
}

#[test]
fn a_missing_directory_is_made_and_found_again() {
    let folder = folder();
    let path = folder.path().join("deep/er/data");
    let mut directory = open(&path).expect("a new directory");
    assert_eq!(directory.ident(), None);
    for sub in [directory.kv(), directory.log(), directory.snap()] {
        assert!(sub.is_dir(), "{}", sub.display());
    }
    let engines = directory.open_engines(&EngineOptions::default()).expect("two engines");
    directory.bootstrap(OURS, 9, &engines).expect("a first owner");
    assert!(!directory.was_started());
    directory.begin(&engines).expect("a start");
    drop((directory, engines));
    let directory = open(&path).expect("the directory");
    assert!(directory.was_started());
    assert_eq!(directory.ident(), Some(OURS));
    assert_eq!(directory.path(), path);
}

#[test]
fn the_owner_of_a_directory_never_changes() {
    let folder = folder();
    let (mut directory, engines) = started(folder.path()).expect("a start");
    let other = Ident { store_id: 5, ..OURS };
    let error = directory.bootstrap(other, 9, &engines).expect_err("another owner");
    assert!(matches!(error, DirError::OtherOwner { found, .. } if found == OURS));
    assert_eq!(directory.ident(), Some(OURS));
}

#[test]
fn a_part_that_is_missing_or_empty_or_new_is_named() {
    let folder = folder();
    let path = folder.path().join("store");
    used(&path, 2);
    let whole = folder.path().join("whole");
    copy(&path, &whole);
    for part in ["kv", "log"] {
        fs::remove_dir_all(path.join(part)).expect("a folder");
        assert!(assert_incomplete(&path, part).contains("is missing"));
        assert!(!path.join(part).exists(), "a refusal made the part anew");
        // A mount point without its disk.
        fs::create_dir(path.join(part)).expect("a folder");
        assert!(assert_incomplete(&path, part).contains("is empty"));
        copy(&whole, &path);
        // A part that was made anew by hand, or by an older program.
        fs::remove_dir_all(path.join(part)).expect("a folder");
        let strange = folder.path().join("strange");
        let _ = fs::remove_dir_all(&strange);
        drop(open(&strange).and_then(|d| d.open_engines(&EngineOptions::default())).expect("new"));
        copy(&strange.join(part), &path.join(part));
        assert!(assert_incomplete(&path, part).contains("is new"));
        copy(&whole, &path);
    }
    // Both at once: the error names the first that is seen.
    for part in ["kv", "log"] {
        fs::remove_dir_all(path.join(part)).expect("a folder");
    }
    assert!(assert_incomplete(&path, "kv").contains("is missing"));
    copy(&whole, &path);
    started(&path).expect("what is whole again starts");
}

#[test]
fn a_missing_ident_is_named_while_an_engine_is_there() {
    let folder = folder();
    let path = folder.path().join("store");
    used(&path, 1);
    let whole = folder.path().join("whole");
    copy(&path, &whole);
    for also in [None, Some("kv"), Some("log")] {
        fs::remove_file(path.join("IDENT")).expect("the ident");
        if let Some(part) = also {
            fs::remove_dir_all(path.join(part)).expect("a folder");
        }
        let line = started(&path).err().expect("a refusal").to_string();
        assert!(line.contains("IDENT is missing") && line.contains("holds data"), "{line}");
        copy(&whole, &path);
    }
}

#[test]
fn an_old_copy_of_a_part_is_named_also_of_the_same_start() {
    let folder = folder();
    let path = folder.path().join("store");
    let yesterday = folder.path().join("yesterday");
    used(&path, 2);
    copy(&path, &yesterday);
    used(&path, 2);
    let whole = folder.path().join("whole");
    copy(&path, &whole);
    for (part, says) in [("kv", "2nd of 4 starts"), ("log", "2nd of 4 starts")] {
        copy(&yesterday.join(part), &path.join(part));
        assert!(assert_incomplete(&path, part).contains(says));
        copy(&whole, &path);
    }
    fs::copy(yesterday.join("IDENT"), path.join("IDENT")).expect("the ident");
    assert!(assert_incomplete(&path, "IDENT").contains("2nd of 4 starts"));
    copy(&whole, &path);

    // Copied while the store ran, and put back before it was started again.
    let (directory, engines) = started(&path).expect("a start");
    copy(&path.join("log"), &folder.path().join("earlier"));
    for n in 0..100 {
        let mut log = LogBatch::new();
        log.append(1, 100 + n, b"entry");
        engines.log.write(&log).expect("a write");
    }
    engines.kv.record_log_sequence(engines.log.sequence()).expect("a write");
    engines.kv.persist().expect("a flush");
    drop((directory, engines));
    copy(&folder.path().join("earlier"), &path.join("log"));
    assert!(assert_incomplete(&path, "log").contains("it ends at change"));
}

#[test]
fn another_stores_part_is_named_with_its_owner() {
    let folder = folder();
    let (ours, theirs) = (folder.path().join("ours"), folder.path().join("theirs"));
    used(&ours, 1);
    let mut directory = open(&theirs).expect("a directory");
    let engines = directory.open_engines(&EngineOptions::default()).expect("two engines");
    directory.bootstrap(Ident { store_id: 5, ..OURS }, 10, &engines).expect("an owner");
    directory.begin(&engines).expect("a start");
    drop((directory, engines));
    let whole = folder.path().join("whole");
    copy(&ours, &whole);
    for part in ["kv", "log"] {
        copy(&theirs.join(part), &ours.join(part));
        assert!(assert_incomplete(&ours, part).contains("belongs to store 5"));
        copy(&whole, &ours);
    }
}

#[test]
fn a_first_start_that_a_crash_interrupted_is_begun_again() {
    let folder = folder();
    let path = folder.path().join("store");
    // Engines, and stamps without IDENT.
    drop(open(&path).and_then(|d| d.open_engines(&EngineOptions::default())).expect("engines"));
    let mut directory = open(&path).expect("a directory");
    let engines = directory.open_engines(&EngineOptions::default()).expect("two engines");
    directory.bootstrap(OURS, 9, &engines).expect("an owner");
    drop((directory, engines));
    fs::remove_file(path.join("IDENT")).expect("the ident");
    used(&path, 1);
    // Stamps of the next start, but not IDENT's, several times in a row: a full disk does that.
    let before = fs::read(path.join("IDENT")).expect("the ident");
    for _ in 0..3 {
        used(&path, 1);
        fs::write(path.join("IDENT"), &before).expect("the ident");
    }
    used(&path, 1);
}

#[test]
fn a_directory_marked_corrupt_does_not_open_again() {
    let folder = folder();
    used(folder.path(), 1);
    DataDir::mark_corrupt(folder.path(), "000012.sst: block checksum mismatch\nat 17")
        .expect("a record");
    let error = open(folder.path()).expect_err("a refusal").to_string();
    assert!(error.contains("000012.sst") && error.contains("--replace"), "{error}");
    assert!(!error.contains('\n'), "{error}");
}

#[test]
fn a_directory_is_used_by_one_at_a_time() {
    let folder = folder();
    let directory = open(folder.path()).expect("a directory");
    assert!(matches!(refused(folder.path()), DirError::Locked { .. }));
    assert!(directory.kv().is_dir(), "the refusal took the owner's folders");
    drop(directory);
    open(folder.path()).expect("the directory is free again");
}

#[test]
fn emptying_snapshots_keeps_the_engines() {
    let folder = folder();
    let directory = open(folder.path()).expect("a directory");
    fs::create_dir(directory.snap().join("region-1")).expect("a folder");
    fs::write(directory.snap().join("region-1/1.sst"), b"half").expect("a file");
    fs::write(directory.snap().join("2.sst"), b"half").expect("a file");
    fs::write(directory.kv().join("data"), b"whole").expect("a file");
    drop(directory);
    let directory = open(folder.path()).expect("the directory");
    directory.empty_snapshots().expect("an empty folder");
    let left = fs::read_dir(directory.snap()).expect("the folder").count();
    assert_eq!(left, 0);
    assert!(directory.kv().join("data").exists());
}

#[test]
fn a_file_in_the_way_is_refused_and_nothing_is_left_behind() {
    let folder = folder();
    let file = folder.path().join("file");
    fs::write(&file, b"somebody's").expect("a file");
    assert!(matches!(refused(&file), DirError::NotADirectory { .. }));
    refused(&file.join("below/data"));

    // Refused halfway: what was made before the obstacle is taken away again.
    let data = folder.path().join("data");
    fs::create_dir(&data).expect("a folder");
    fs::write(data.join("snap"), b"somebody's").expect("a file");
    refused(&data);
    let left: Vec<_> = fs::read_dir(&data)
        .expect("the folder")
        .map(|entry| entry.expect("an entry").file_name())
        .collect();
    assert_eq!(left, ["snap"]);
}

#[test]
fn a_place_where_nothing_can_be_made_is_refused() {
    let path = Path::new("/proc/esker-data/deep");
    refused(path);
    assert!(!path.exists());
}

#[test]
fn a_corrupt_ident_or_one_of_another_format_is_refused() {
    let folder = folder();
    let ident = folder.path().join("IDENT");
    let with = |text: &[u8]| {
        fs::write(&ident, text).expect("an ident");
        let error = refused(folder.path());
        assert!(!folder.path().join("kv").exists(), "half made: {error}");
        assert!(!folder.path().join("LOCK").exists(), "half made: {error}");
        error
    };
    assert!(matches!(
        with(b"format = 5\nowner = someone\n"),
        DirError::UnknownFormat { found: 5, .. }
    ));
    for corrupt in [
        b"".as_slice(),
        b"format = 2\ncluster = 1\n",
        b"format = 2\ncluster = 1\nstore = 1\n",
        b"format = 2\ncluster = 1\nstore = four\n",
        b"format = 2\ncluster = -1\nstore = 1\n",
        b"\xff\xfe",
        &[b' '; 10_000],
    ] {
        assert!(matches!(with(corrupt), DirError::BadIdent { .. }));
    }
    let found = fs::read(&ident).expect("the ident");
    assert_eq!(found, [b' '; 10_000], "a refusal changed the ident");
}

#[test]
fn a_crash_while_the_ident_is_written_leaves_a_directory_without_one() {
    let folder = folder();
    drop(open(folder.path()).expect("a directory"));
    fs::write(folder.path().join("IDENT.new"), b"format = 2\nclu").expect("half a file");
    let directory = open(folder.path()).expect("the directory");
    assert_eq!(directory.ident(), None);
    drop(directory);
    used(folder.path(), 1);
    let directory = open(folder.path()).expect("the directory");
    assert_eq!(directory.ident(), Some(OURS));
}

#[test]
fn a_start_leaves_format_3_until_a_rollback_is_forbidden() {
    let folder = folder();
    let (path, ident) = (folder.path(), folder.path().join("IDENT"));
    used(path, 2);
    let text = fs::read_to_string(&ident).expect("the ident");
    assert!(text.starts_with("format = 3\n"), "{text}");
    assert!(text.contains(concat!("version = ", env!("CARGO_PKG_VERSION"))), "{text}");
    fs::write(&ident, text.replace("format = 3", "format = 2")).expect("an older ident");
    used(path, 1);
    assert!(fs::read_to_string(&ident).expect("the ident").starts_with("format = 3\n"));

    let running = started(path).expect("a start");
    forbid_rollback(path, 4).expect("a write");
    forbid_rollback(path, 3).expect("a format never goes back");
    drop(running);
    used(path, 1);
    assert!(fs::read_to_string(&ident).expect("the ident").starts_with("format = 4\n"));
}

#[test]
fn a_newer_format_is_refused_with_the_version_that_wrote_it() {
    let folder = folder();
    used(folder.path(), 1);
    for format in [5, 6] {
        let text = format!("format = {format}\nversion = 0.9.1\n");
        fs::write(folder.path().join("IDENT"), text).expect("an ident");
        fs::write(folder.path().join("DISCARD"), "").expect("a file");
        let line = refused(folder.path()).to_string();
        assert!(line.contains(&format!("format {format}, written by Esker 0.9.1")), "{line}");
        assert!(
            folder.path().join("DISCARD").exists() && folder.path().join("kv/CURRENT").exists()
        );
    }
}

#[test]
fn an_ident_that_an_editor_has_saved_is_read() {
    let folder = folder();
    used(folder.path(), 1);
    let ident = folder.path().join("IDENT");
    let text = fs::read_to_string(&ident).expect("the ident");
    for saved in [format!("\u{feff}{text}"), text.replace('\n', "\r\n"), text.replace('\n', "\r")] {
        fs::write(&ident, saved).expect("an ident");
        assert_eq!(open(folder.path()).expect("the directory").ident(), Some(OURS));
    }
}

#[test]
fn a_discard_file_of_an_earlier_owner_deletes_nothing() {
    let folder = folder();
    let (path, discard) = (folder.path(), folder.path().join("DISCARD"));
    used(path, 1);
    let cluster = OURS.cluster_id;
    for named in [
        String::new(),
        format!("cluster = {cluster}\nstore = 3\nlineage = 8\n"),
        format!("cluster = {cluster}\nstore = 4\nlineage = 8\n"),
    ] {
        fs::write(&discard, named).expect("a file");
        let (directory, engines) = started(path).expect("a start");
        assert_eq!(directory.ident(), Some(OURS));
        assert!(engines.kv.get(Cf::Default, b"key").expect("a read").is_some());
        assert!(!discard.exists());
    }
    // Nor is a live store that has lost its `IDENT` taken for the earlier owner.
    fs::write(&discard, format!("cluster = {cluster}\nstore = 3\nlineage = 8\n")).expect("a file");
    fs::remove_file(path.join("IDENT")).expect("the ident");
    assert!(open(path).expect("the directory").holds_engines());
}

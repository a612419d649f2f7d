//! Tests of the files that the packages ship beside the binary: completions, manual pages and
//! settings.

use std::fs;

use esker::NodeSettings;

use crate::common::process::run;

#[tokio::test]
async fn completions_cover_nested_commands_and_their_options() {
    for shell in ["bash", "zsh", "fish"] {
        let finished = run(&["completions", shell]).await;
        assert!(finished.status.success(), "{finished:?}");
        for word in ["playground", "transfer-leader", "data-dir"] {
            assert!(finished.output.contains(word), "{shell} does not complete {word}");
        }
    }
    let finished = run(&["completions", "csh"]).await;
    assert_eq!(finished.status.code(), Some(2));
    assert!(finished.errors.contains("bash"), "{finished:?}");
}

#[tokio::test]
async fn manual_pages_cover_nested_commands_and_their_global_options() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let directory = root.path().join("man/man1");
    let finished = run(&["manpages", directory.to_str().expect("a plain name")]).await;
    assert!(finished.status.success(), "{finished:?}");

    let page = |name| fs::read_to_string(directory.join(name)).expect(name);
    assert!(page("esker.1").contains(r"esker\-start(1)"));
    assert!(page("esker-start.1").contains(r"\-\-data\-dir"));
    assert!(page("esker-kv-get.1").contains(r"\-\-placement"));
}

#[tokio::test]
async fn manual_pages_name_a_directory_that_cannot_be_written() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().to_str().expect("a plain name");
    let finished = run(&["manpages", path]).await;
    assert_eq!(finished.status.code(), Some(1));
    assert!(finished.errors.contains(path) && finished.errors.lines().count() == 1, "{finished:?}");
}

#[test]
fn the_packaged_settings_file_shows_the_defaults() {
    let lines = include_str!("../../packaging/esker.toml").lines().filter(|it| it.contains('='));
    let shown: Vec<_> = lines.map(|line| line.strip_prefix('#').expect(line)).collect();
    assert!(!shown.is_empty());
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, shown.join("\n")).expect("it is writable");
    let shown = NodeSettings::read(file.path()).expect("every example is valid");
    // These three follow the machine, so the file has only examples of them.
    let fixed = NodeSettings { memory_mib: None, workers: None, apply_workers: None, ..shown };
    assert_eq!(fixed, NodeSettings::default());
}

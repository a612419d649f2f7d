//! The ranges, forms and defaults of node settings, and their table in the manual.

use esker_engine::EngineOptions;
use esker_placement::ScheduleConfig;
use esker_raftstore::StoreConfig;
use serde_json::Value;

use super::*;

fn parse(text: &str) -> Result<NodeSettings, String> {
    NodeSettings::parse(text)
}

/// The cells of the manual's rows for node settings: name, default, range and meaning.
fn documented() -> Vec<Vec<&'static str>> {
    let lines = include_str!("../../../../docs/reference/configuration.md").lines();
    let section = lines.skip_while(|line| *line != "## Node settings");
    let rows = section.take_while(|line| *line != "## Derived defaults");
    let cells =
        |row: &'static str| row.split('|').skip(1).map(|it| it.trim_matches([' ', '`'])).collect();
    rows.filter(|line| line.starts_with("| `")).map(cells).collect()
}

/// A file that sets one value, with the settings that must fit it.
fn with(name: &str, value: impl std::fmt::Display) -> Result<NodeSettings, String> {
    let other = match name {
        "election-timeout-ms" => "heartbeat-interval-ms = 10",
        "heartbeat-interval-ms" => "election-timeout-ms = 60000",
        "region-mib" => "region-max-mib = 1048576",
        "region-max-mib" => "region-mib = 1",
        _ => "",
    };
    parse(&format!("{name} = {value}\n{other}"))
}

#[test]
fn the_manual_has_every_setting_with_its_default() {
    let (rows, fields) = (documented(), NodeSettings::default().fields());
    assert_eq!(rows.len(), fields.len());
    for (name, default) in fields {
        let row = rows.iter().find(|row| row[0] == name).expect(&name);
        assert!(
            default.is_null() || row[1].parse::<Value>().is_ok_and(|it| it == default),
            "{name} is {default}"
        );
    }
}

#[test]
fn every_number_takes_both_ends_of_its_documented_range_and_nothing_beyond() {
    let mut numbers = 0;
    for row in documented() {
        let (name, Some((low, high))) = (row[0], row[2].split_once(" to ")) else { continue };
        let [low, high] = [low, high].map(|end| end.parse::<u64>().expect(name));
        numbers += 1;
        for inside in [low, high] {
            let settings = with(name, inside).expect("it is in the range");
            assert_eq!(settings.values()[name], inside);
            // No conversion of an accepted value overflows.
            let _ = (settings.store(), settings.engine(), settings.reads(), settings.schedule());
        }
        let beyond =
            [(i128::from(low) - 1).to_string(), (high + 1).to_string(), u128::MAX.to_string()];
        for outside in
            beyond.iter().map(String::as_str).chain(["-1", "2.5", "1.000", "true", "[2]"])
        {
            let refused = with(name, outside).expect_err("it is out of the range");
            let expected = format!(
                "line 1: {name} = {outside} is out of range: it is a whole number from {low} to {high}"
            );
            assert!(refused.starts_with(&expected), "{refused}");
        }
    }
    assert_eq!(numbers, 24);
}

#[test]
fn sizes_and_durations_are_read_alike_from_files_serde_and_flags() {
    for (name, typed, number) in [
        ("block-cache-mib", "2GiB", 2_048),
        ("block-cache-mib", "1.5 GB", 1_536),
        ("check-round-ms", "7d", 604_800_000),
        ("election-timeout-ms", "1s500ms", 1_500),
        ("election-timeout-ms", "1500", 1_500),
        ("hot-region-percent", "70%", 70),
    ] {
        let expected = parse(&format!("{name} = {number}")).expect("a bare number");
        let text = format!("{name} = \"{typed}\"");
        assert_eq!(parse(&text).as_ref(), Ok(&expected));
        assert_eq!(toml::from_str::<NodeSettings>(&text).expect("serde reads it"), expected);
        let mut settings = NodeSettings::default();
        settings.set(name, typed).expect("a flag takes it");
        assert_eq!(settings, expected);
    }
    for text in ["block-cache-mib = \"7d\"", "block-cache-mib = \"512KiB\""] {
        assert!(parse(text).is_err() && toml::from_str::<NodeSettings>(text).is_err(), "{text}");
    }
}

#[test]
fn a_flag_changes_one_setting_or_none() {
    let mut settings = parse("workers = 3\ncerts-dir = \"a\"\ninsecure = true").expect("valid");
    settings.set("quiesce_idle_regions", "off").expect("a switch");
    settings.set("insecure", "false").expect("a switch");
    settings.set("role-table", "2027").expect("a path");
    for (name, value) in [("workers", "65"), ("audit-log", "false"), ("worker", "1")] {
        let refused = settings.set(name, value).expect_err(name).to_string();
        assert!(refused.contains(name) && !refused.contains('\n'), "{refused}");
    }
    let file =
        "workers = 3\ncerts-dir = \"a\"\nquiesce-idle-regions = false\nrole-table = \"2027\"";
    assert_eq!(Ok(settings), parse(file));
}

#[test]
fn paths_start_at_the_folder_of_the_file_which_must_be_utf_8() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let read = |saved: &[u8]| {
        std::fs::write(folder.path().join("a.toml"), saved).expect("it is writable");
        NodeSettings::read(&folder.path().join("a.toml"))
    };
    let text = "\u{FEFF}certs-dir = 'db-1' # own\r\ntls-mode = 'Prefer'\r\n\
                role-table = '/a#b/roles.toml'\r\naudit-log = 'OFF'\r\nprobe-listen = '0.0.0.0:9090'";
    let found = read(text.as_bytes()).expect("every line is right").values();
    let names = ["certs-dir", "tls-mode", "role-table", "audit-log", "probe-listen"];
    let certs = folder.path().join("db-1").display().to_string();
    let expected = [certs.as_str(), "prefer", "/a#b/roles.toml", "off", "0.0.0.0:9090"];
    assert_eq!(names.map(|name| found[name].clone()), expected.map(Value::from));
    for saved in [&b"# Gr\xF6\xDFe"[..], b"\xFF\xFE#\0"] {
        let refused = read(saved).expect_err("another encoding").to_string();
        assert!(refused.contains("a.toml: it is not UTF-8: save it"), "{refused}");
    }
}

#[test]
fn an_embedding_program_is_held_to_the_same_ranges_as_a_file() {
    let zero = NodeSettings { schedule_interval_ms: Some(0), ..NodeSettings::default() };
    let refused = zero.check().expect_err("an interval of nothing").to_string();
    assert!(refused.starts_with("schedule-interval-ms = 0 is out of range"), "{refused}");
    NodeSettings::default().check().expect("the defaults are in range");
}

#[test]
fn settings_that_contradict_each_other_are_both_named() {
    for (text, names) in [
        ("heartbeat-interval-ms = 501", ["heartbeat-interval-ms (501)", "(1000)"]),
        ("election-timeout-ms = 399", ["election-timeout-ms (399)", "(200)"]),
    ] {
        let refused = parse(text).expect_err("they do not fit");
        assert!(names.iter().all(|name| refused.contains(name)), "{refused}");
    }
}

#[test]
fn a_mistake_in_the_file_is_named_with_its_line() {
    for (text, why) in [
        ("workers = 4\n\nblocks = 3\n", "line 3: there is no setting `blocks`; there are "),
        ("log_mib = 64", "line 1: there is no setting `log_mib`: write log-mib"),
        ("[server]\nworkers = 4\n", "line 1: there is no setting `server`"),
        ("workers = 4\nworkers = 5\n", "line 2: "),
        ("workers 4", "line 1: "),
        ("\nlog-mib = 64MiB", "in straight quotes"),
        ("log-mib = “64MiB”", "in straight quotes"),
        ("# é\r\n\r\nlog-mib = \"10s\"", "line 3: log-mib = \"10s\" is out of range"),
        ("insecure = 1", "line 1: insecure = 1 is not a boolean: write true or false"),
        ("\ncerts-dir = \"\"", "line 2: certs-dir = \"\" is empty"),
        ("tls-mode = \"on\"", "write accept, prefer or require"),
        ("probe-listen = \"9090\"", "the port is missing"),
        ("audit-log = false", "is not text"),
        ("certs-dir = [\n\"a\"]", "is not text"),
    ] {
        let refused = parse(text).expect_err(text);
        assert!(refused.contains(why) && !refused.contains('\n'), "{refused}");
    }
    let all = parse("workers = 0x10 # sixteen\nblock-cache-mib = 1_024").expect("all right");
    assert_eq!((all.workers, all.block_cache_mib), (Some(16), Some(1_024)));
    assert_eq!(parse(""), Ok(NodeSettings::default()));
}

#[test]
fn the_defaults_are_those_of_the_parts_that_are_set() {
    let (ours, theirs) = (NodeSettings::default().store(), StoreConfig::default());
    assert_eq!((ours.workers, ours.apply_workers), (theirs.workers, theirs.apply_workers));
    assert_eq!(ours.election_timeout, theirs.election_timeout);
    assert_eq!(ours.heartbeat_interval, theirs.heartbeat_interval);
    assert_eq!(ours.load_limits, theirs.load_limits);
    assert_eq!(ours.log_gc_threshold, theirs.log_gc_threshold);
    assert_eq!(ours.log_gc_max_lag, theirs.log_gc_max_lag);
    assert_eq!(ours.log_gc_interval, theirs.log_gc_interval);
    assert_eq!(ours.flush_after, theirs.flush_after);
    assert_eq!(ours.write_quota, theirs.write_quota);
    assert_eq!(ours.message_quota, theirs.message_quota);
    assert_eq!(ours.log_backlog, theirs.log_backlog);
    assert_eq!(ours.region_log_backlog, theirs.region_log_backlog);
    assert_eq!(ours.apply_backlog, theirs.apply_backlog);
    assert_eq!(ours.log_cache, theirs.log_cache);
    assert_eq!(NodeSettings::default().schedule(), ScheduleConfig::default());
    let (ours, theirs) = (NodeSettings::default().engine(), EngineOptions::default());
    assert_eq!(ours.block_cache_bytes, theirs.block_cache_bytes);
    assert_eq!(ours.write_buffer_bytes, theirs.write_buffer_bytes);
    assert_eq!(ours.log_write_buffer_bytes, theirs.log_write_buffer_bytes);
}

#[test]
fn the_growth_of_the_log_that_forces_a_flush_follows_large_memtables() {
    let forced_at_mib = |text| parse(text).expect("valid").store().flush_log_bytes >> 20;
    assert_eq!(["", "write-buffer-mib = 4"].map(forced_at_mib), [256, 256]);
    assert_eq!(["memory-mib = 14336", "write-buffer-mib = 256"].map(forced_at_mib), [1_024, 1_024]);
}

#[test]
fn the_apply_workers_share_the_memory_for_deduplication_tables() {
    let each_mib = |(memory, workers)| {
        let config = parse(&format!("memory-mib = {memory}\napply-workers = {workers}"));
        config.expect("valid").store().dedup_cache_bytes >> 20
    };
    let nodes = [(3_584, 1), (3_584, 4), (1_792, 16), (65_536, 16)];
    assert_eq!(nodes.map(each_mib), [128, 32, 4, 128]);
}

#[test]
fn the_parts_of_memory_follow_the_whole_or_are_refused() {
    let half = parse("memory-mib = 1792\nwrite-buffer-mib = 8").expect("enough");
    assert_eq!(half.engine().block_cache_bytes, 128 << 20);
    assert_eq!(half.engine().write_buffer_bytes, 8 << 20);
    assert_eq!(half.store().write_quota, 128 << 20);
    let huge = parse("memory-mib = 262144").expect("enough");
    let largest = parse("write-buffer-mib = 4096").expect("in its range");
    assert_eq!(huge.engine().write_buffer_bytes, largest.engine().write_buffer_bytes);
    // Without a whole, the parts are what they are set to.
    assert!(parse("block-cache-mib = 100000").is_ok());
    let defaults = "memory-mib = 2048\nblock-cache-mib = 256\nwrite-buffer-mib = 64\n\
                    response-quota-mib = 256";
    assert!(parse(defaults).is_ok());
    let refused =
        parse("memory-mib = 2048\nblock-cache-mib = 2048").expect_err("too little memory");
    let least = refused.rsplit(' ').next().expect("it ends with the least");
    let with = |whole: u64| parse(&format!("memory-mib = {whole}\nblock-cache-mib = 2048"));
    let least: u64 = least.parse().expect("a number");
    assert!(with(least).is_ok() && with(least - 1).is_err(), "{refused}");
    // A large part takes from the others, and all together are no more than the whole.
    let large = with(4_096).expect("there is enough");
    assert_eq!(large.engine().block_cache_bytes, 2_048 << 20);
    assert_eq!(large.store().write_quota, (2_048 << 20) / 104 * 8);
}

#[test]
fn all_parts_together_take_the_whole_budget_and_no_more() {
    let parts = ["", "block-cache-mib = 64\nwrite-buffer-mib = 16\nresponse-quota-mib = 64"];
    for whole in [512, 513, 768, 1_024, 2_048, 3_584, 65_536] {
        let config = |parts| parse(&format!("memory-mib = {whole}\n{parts}")).expect("enough");
        let [shared, set] = parts.map(|parts| config(parts).memory());
        assert_eq!(shared.total().div_ceil(1 << 20), whole);
        assert!(set.total() <= whole << 20 && set.writes >= 8 << 20, "{set:?}");
        // The quotas would raise these to their least sizes.
        assert!(shared.requests >= esker_rpc::admission::requests::MIN_REQUEST_QUOTA_BYTES);
        assert!(shared.responses >= esker_rpc::admission::responses::MIN_RESPONSE_QUOTA_BYTES);
    }
}

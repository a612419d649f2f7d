//! The ranges, forms and defaults of node settings, and their table in the manual.

use super::*;

fn parse(text: &str) -> Result<NodeConfig, String> {
    NodeConfig::parse(text, "esker.toml".into()).map_err(|error| error.to_string())
}

/// A file in which one setting has a value, and the settings that must fit it do.
fn with(setting: &Setting, value: impl ToString) -> Result<NodeConfig, String> {
    let mut text = format!("{} = {}\n", setting.name, value.to_string());
    text += match setting.name {
        "election-timeout-ms" => "heartbeat-interval-ms = 10\n",
        "heartbeat-interval-ms" => "election-timeout-ms = 60000\n",
        "log-gc-threshold" => "log-gc-max-lag = 1000000000\n",
        "log-gc-max-lag" => "log-gc-threshold = 1\n",
        "region-mib" => "region-max-mib = 1048576\n",
        "region-max-mib" => "region-mib = 1\n",
        _ => "",
    };
    parse(&text)
}

#[test]
fn every_setting_takes_both_ends_of_its_range_and_nothing_beyond() {
    for setting in SETTINGS {
        let (low, high) = (*setting.range.start(), *setting.range.end());
        for inside in [low, high, setting.default] {
            let mut config = with(setting, inside).expect("it is in the range");
            assert_eq!(config.slot(setting.name), Some(&mut Some(inside)));
            // No conversion of an accepted value overflows.
            let _ = (config.store(), config.engine(), config.reads(), config.schedule_interval());
        }
        for outside in [
            (i128::from(low) - 1).to_string(),
            (high + 1).to_string(),
            (1_u64 << 60).to_string(),
            u128::MAX.to_string(),
            "-1".to_owned(),
            "2.5".to_owned(),
            "true".to_owned(),
            "[2]".to_owned(),
        ] {
            let is_switch = find(setting.name).is_some_and(|spec| spec.unit == Unit::Bool);
            if outside.parse().is_ok_and(|value| tolerated::is_tolerated(setting.name, value))
                || is_switch && outside == "true"
            {
                continue;
            }
            let refused = with(setting, &outside).expect_err("it is out of the range");
            let expected = format!(
                "line 1: {} = {outside} is out of range: it is a whole number from {low} to {high}",
                setting.name
            );
            assert!(refused.contains(&expected), "{refused}");
        }
    }
}

#[test]
fn sizes_durations_and_switches_are_read_alike_from_files_serde_and_flags() {
    for (name, typed, number) in [
        ("block-cache-mib", "2GiB", 2_048),
        ("check-round-ms", "7d", 604_800_000),
        ("election-timeout-ms", "1s500ms", 1_500),
        ("quiesce-idle-regions", "false", 0),
        ("idle-regions-rest", "true", 1),
        ("idle-regions-rest", "no", 0),
        ("election-timeout-ms", "1500", 1_500),
        ("hot-region-percent", "70%", 70),
    ] {
        let expected = parse(&format!("{name} = {number}")).expect("a bare number");
        let quote = if typed.parse::<bool>().is_ok() { "" } else { "\"" };
        let text = format!("{name} = {quote}{typed}{quote}");
        assert_eq!(parse(&text).as_ref(), Ok(&expected));
        assert_eq!(toml::from_str::<NodeConfig>(&text).expect("serde reads it"), expected);
        let mut settings = NodeSettings::default();
        settings.set(name, typed).expect("a flag takes it");
        assert_eq!(settings.config, expected);
    }
    for text in ["block-cache-mib = \"7d\"", "block-cache-mib = \"512KiB\"", "workers = true"] {
        assert!(parse(text).is_err() && toml::from_str::<NodeConfig>(text).is_err(), "{text}");
    }
}

#[test]
fn a_deprecated_name_sets_the_same_value_and_cannot_be_combined_with_the_new_one() {
    let config = parse("response-quota-mib = 100").expect("the new name");
    assert_eq!(config.unread_answers_mib, Some(100));
    assert_eq!(parse("unread-answers-mib = 100"), Ok(config));
    let refused = parse("response-quota-mib = 100\nunread-answers-mib = 200").expect_err("both");
    assert!(refused.contains("`response-quota-mib` is set twice"), "{refused}");
}

#[test]
fn an_embedding_program_is_held_to_the_same_ranges_as_a_file() {
    let zero = NodeConfig { schedule_interval_ms: Some(0), ..NodeConfig::default() };
    let refused = zero.check().expect_err("an interval of nothing").to_string();
    assert!(refused.starts_with("schedule-interval-ms = 0 is out of range"), "{refused}");
    assert_eq!(NodeConfig::default().check(), Ok(()));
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
    let refused = parse("workers = 4\n\nblocks = 3\n").expect_err("no such setting");
    assert!(refused.contains("line 3: there is no setting `blocks`"), "{refused}");
    assert!(refused.contains("block-cache-mib, write-buffer-mib"), "{refused}");
    let refused = parse("workers = 4\nworkers = 5\n").expect_err("given twice");
    assert!(refused.contains("line 2: ") && !refused.contains('\n'), "{refused}");
    let refused = parse("workers 4").expect_err("no TOML");
    assert!(refused.contains("line 1: ") && !refused.contains('\n'), "{refused}");
    let refused = parse("[server]\nworkers = 4\n").expect_err("there are no tables");
    assert!(refused.contains("line 1: there is no setting `server`"), "{refused}");
    let all = parse("workers = 0x10 # sixteen\nblock-cache-mib = 1_024").expect("all right");
    assert_eq!((all.workers, all.block_cache_mib), (Some(16), Some(1_024)));
    assert_eq!(parse(""), Ok(NodeConfig::default()));
}

#[test]
fn the_defaults_are_those_of_the_parts_that_are_set() {
    let (ours, theirs) = (NodeConfig::default().store(), StoreConfig::default());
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
    assert_eq!(NodeConfig::default().schedule(), ScheduleConfig::default());
    let (ours, theirs) = (NodeConfig::default().engine(), EngineOptions::default());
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

#[test]
fn the_documentation_has_every_setting_with_its_default_and_range() {
    let documented: Vec<_> = include_str!("../../../../../docs/reference/configuration.md")
        .lines()
        .skip_while(|line| *line != "## Node settings")
        .skip_while(|line| !line.starts_with("|---"))
        .skip(1)
        .take_while(|line| line.starts_with('|'))
        .collect();
    let rows = SPECS.iter().zip(SETTINGS);
    let row = |(spec, setting): (&Spec, &Setting)| {
        let row = spec.reference_row(setting.default);
        let is_derived = [
            "memory-mib",
            "block-cache-mib",
            "write-buffer-mib",
            "workers",
            "apply-workers",
            "read-threads",
            "response-quota-mib",
        ]
        .contains(&spec.name);
        let default = format!("| {} |", setting.default);
        if is_derived { row.replacen(&default, "| [derived](#derived-defaults) |", 1) } else { row }
    };
    let table: Vec<_> = rows.map(row).collect();
    assert_eq!(documented, table, "the manual should have:\n{}", table.join("\n"));
}

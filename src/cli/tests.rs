//! Tests of argument parsing and of the examples in the help and the manual.

use clap::{Command as Clap, CommandFactory, error::ErrorKind};
use esker_model::RegionId;

use super::*;

fn parse(line: &str) -> Result<Arguments, clap::Error> {
    parse_arguments(&line.split_whitespace().map(OsString::from).collect::<Vec<_>>())
}

fn each_command(command: &Clap, visit: &mut impl FnMut(&Clap)) {
    visit(command);
    for child in command.get_subcommands() {
        each_command(child, visit);
    }
}

#[test]
fn the_commands_do_not_contradict_themselves() {
    Arguments::command().debug_assert();
}

#[test]
fn every_command_shows_an_example_that_parses() {
    let mut examples = 0;
    each_command(&Arguments::command(), &mut |command| {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let lines: Vec<_> = help.lines().filter(|line| line.starts_with("  esker ")).collect();
        assert!(!lines.is_empty(), "`{}` shows no example", command.get_name());
        for line in lines {
            let words = line.split_whitespace().map(|word| word.trim_matches('\''));
            let error = parse_arguments(&words.map(OsString::from).collect::<Vec<_>>()).err();
            assert!(
                error.as_ref().is_none_or(|it| it.kind() == ErrorKind::DisplayHelp),
                "{line}: {error:?}"
            );
            examples += 1;
        }
    });
    assert!(examples > 20);
}

/// The arguments of the `esker` command in a line of a shell example, without comments and redirections.
fn shell_arguments(line: &str) -> Option<Vec<OsString>> {
    let words = shlex::split(&line.replace(';', " ; "))?;
    let is_command_start = |at: usize| {
        at == 0 || ["|", "do", "--"].contains(&&*words[at - 1]) || words[at - 1].ends_with('$')
    };
    let start = (0..words.len()).find(|&at| words[at] == "esker" && is_command_start(at))?;
    let words = words[start..].iter().take_while(|word| !["|", ">", ";"].contains(&word.as_str()));
    let words = words.map(|word| match word.as_str() {
        "ID" => "4",
        "$host" => "a",
        word => word,
    });
    Some(words.map(OsString::from).collect())
}

#[test]
fn every_command_line_in_the_manual_parses() {
    let mut pages = vec![std::path::PathBuf::from("README.md")];
    for folder in ["docs", "docs/operations", "docs/reference"] {
        let entries = std::fs::read_dir(folder).expect("the folder can be read");
        pages.extend(entries.map(|entry| entry.expect("the folder can be read").path()));
    }
    let mut commands = 0;
    for page in pages.iter().filter(|page| page.extension().is_some_and(|it| it == "md")) {
        let text = std::fs::read_to_string(page).expect("the page can be read");
        let blocks = text.split("```").skip(1).step_by(2);
        let blocks = blocks.filter(|it| !it.starts_with("rust") && !it.starts_with("toml"));
        for block in blocks.map(|block| block.replace("\\\n", " ")) {
            // A synopsis has brackets or an ellipsis, and is no complete command.
            let lines = block.lines().filter(|line| !line.contains(['[', '…']));
            for words in lines.filter_map(shell_arguments) {
                let error = parse_arguments(&words).err();
                assert!(error.is_none(), "{}: {words:?}: {error:?}", page.display());
                commands += 1;
            }
        }
    }
    assert!(commands > 50, "only {commands} commands were found");
}

#[test]
fn every_command_of_a_cluster_takes_its_address_and_json_at_either_end() {
    for line in [
        "esker region list --placement 10.0.0.1:9 --json",
        "esker region --placement 10.0.0.1:9 --json list",
        "esker --json --placement http://10.0.0.1:9 region list",
        "esker --placement=10.0.0.1:9 gc --json",
        "esker store list --placement 10.0.0.1:9 --json",
        "esker scheduler list --placement 10.0.0.1:9 --json",
        "esker config --json show --placement 10.0.0.1:9",
        "esker placement tso --placement 10.0.0.1:9 --json",
        "esker kv get k --placement 10.0.0.1:9 --json",
        "esker txn get k --placement 10.0.0.1:9 --json",
        "esker gc --placement 10.0.0.1:9 --json",
        "esker ycsb load --workload a --placement 10.0.0.1:9 --json",
    ] {
        let parsed = parse(line);
        assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
    }
}

#[test]
fn the_address_and_json_reach_the_command() {
    let arguments = parse("esker kv get k --placement 10.0.0.1:9 --json").expect("right");
    let debug = format!("{arguments:?}");
    let address =
        format!("{:?}", "10.0.0.1:9".parse::<esker_node::node::Address>().expect("an address"));
    assert!(debug.contains(&address) && debug.contains("json: true"), "{debug}");
}

#[test]
fn a_key_or_value_may_begin_with_a_hyphen() {
    let arguments = parse("esker kv put -k --5 --json").expect("both are text");
    let debug = format!("{arguments:?}");
    assert!(
        debug.contains("-k") && debug.contains("--5") && debug.contains("json: true"),
        "{debug}"
    );
}

#[test]
fn keys_may_begin_with_a_dash_everywhere() {
    // These keys are no options, although they begin with dashes.
    for key in ["-", "-2", "-2.5", "-k", "-key", "--key-", "-100", "-é", "---", "-hello", "-x=1"] {
        for line in [
            vec!["kv", "get", key],
            vec!["kv", "put", key, key],
            vec!["kv", "delete", key],
            vec!["kv", "scan", "--from", key, "--to", key],
            vec!["txn", "put", key, key],
            vec!["txn", "locks", "--from", key, "--to", key],
            vec!["region", "key", key],
            vec!["region", "split", "7", "--key", key, "--key", key],
            vec!["rule", "set", "eu", "--voters", "3", "--from", key, "--to", key],
        ] {
            let words = std::iter::once("esker").chain(line.iter().copied());
            match Arguments::try_parse_from(words) {
                Ok(arguments) => {
                    let debug = format!("{arguments:?}");
                    let taken = format!("{:?}", bytes::Bytes::copy_from_slice(key.as_bytes()));
                    assert!(debug.contains(&taken), "{line:?}: {debug}");
                }
                Err(error) => panic!("{line:?}: {error}"),
            }
        }
    }
    // A key that looks like an option must follow the end of the options.
    for key in ["-h", "--help", "--json", "-V", "--"] {
        for line in [vec!["kv", "put", "--", key, key], vec!["region", "key", "--", key]] {
            let words = std::iter::once("esker").chain(line.iter().copied());
            let parsed = Arguments::try_parse_from(words);
            assert!(parsed.is_ok(), "{line:?}: {:?}", parsed.err());
        }
    }
    for key in ["-h", "--help", "--json", "--"] {
        let parsed = Arguments::try_parse_from(["esker", "kv", "scan", "--from", key]);
        assert!(parsed.is_ok(), "--from {key}: {:?}", parsed.err());
    }
}

#[test]
fn a_wrong_number_is_refused_by_the_name_of_its_option() {
    for (line, named) in [
        ("esker kv scan --limit -1", "'--limit <N>'"),
        ("esker txn scan --limit 0", "'--limit <N>'"),
        ("esker txn scan --limit 1000001", "'--limit <N>'"),
        ("esker region show -1", "'<ID>'"),
        ("esker region split -1", "'<ID>'"),
        ("esker region split 2 --parts -2", "'--parts <N>'"),
        ("esker region split 2 --parts 129", "'--parts <N>'"),
        ("esker region transfer-leader 2 --to -3", "'--to <STORE>'"),
        ("esker region recover --lost-stores 2,-3", "'--lost-stores <STORE,...>'"),
        ("esker region merge 2 -3", "'<INTO>'"),
        ("esker region add-replica 2 --store -3", "'--store <STORE>'"),
        ("esker region move-replica 2 --from 1 --to -3", "'--to <STORE>'"),
        ("esker region scatter 2 -3", "'<ID>"),
        ("esker operator cancel -1", "'<REGION>'"),
        ("esker scheduler pause merge --for 0s", "'--for <DURATION>'"),
        ("esker store drain -1", "'<ID>'"),
        ("esker store replace 4 --by -1", "'--by <STORE>'"),
        ("esker store limit 4 --incoming 0", "'--incoming <N>'"),
        ("esker store weigh 4 --data 10001", "'--data <PERCENT>'"),
        ("esker store evict-leaders -1", "'<ID>'"),
        ("esker rule set eu --voters -1", "'--voters <N[:CONDITIONS]>'"),
        ("esker playground --stores -1", "'--stores <N>'"),
        ("esker playground --stores 33", "'--stores <N>'"),
        ("esker playground --placements 4", "'--placements <N>'"),
        ("esker playground --placements -1", "'--placements <N>'"),
        ("esker playground --port 65536", "'--port <PORT>'"),
        ("esker playground --port -1", "'--port <PORT>'"),
    ] {
        let error = parse(line).expect_err(line);
        assert!(error.exit_code() == 2 && error.to_string().contains(named), "{line}: {error}");
    }
}

#[test]
fn the_placement_driver_is_a_list_of_addresses() {
    let line = "esker store list --placement LOCALHOST:1,10.0.0.1:2,[::1]:3";
    let debug = format!("{:?}", parse(line).expect("three addresses"));
    for part in ["localhost", "10.0.0.1", "::1"] {
        assert!(debug.contains(part), "{debug}");
    }
    for line in ["esker store list --placement a:1,", "esker store list --placement a:1,b"] {
        let error = parse(line).expect_err(line);
        assert!(error.exit_code() == 2 && error.to_string().contains("--placement"), "{error}");
    }
}

#[test]
fn usage_errors_exit_with_status_2() {
    for line in [
        "esker",
        "esker region",
        "esker region merge 1",
        "esker region add-replica 2",
        "esker region add-replica 2 --store 4 --role leader",
        "esker region remove-replica 2",
        "esker region move-replica 2 --from 1",
        "esker region scatter",
        "esker operator cancel",
        "esker scheduler pause",
        "esker config set merge-below-mib",
        "esker region show two",
        "esker store drain",
        "esker store drain 4 --wait --cancel",
        "esker store label 4",
        "esker store label 4 zone",
        "esker store limit 4",
        "esker store limit 4 --incoming-mib 1 --reset",
        "esker store weigh 4",
        "esker store evict-leaders",
        "esker rule set eu",
        "esker rule set eu --voters zone=a",
        "esker rule set eu --voters 3 --leaders zone=",
        "esker region list --placement https://a:1",
        "esker region list --placement nowhere",
        "esker region split 2 --parts 1",
        "esker region split 2 --parts 2 --key k",
        "esker region transfer-leader 2",
        "esker placement recover --yes",
        "esker placement add placement-4",
        "esker placement add placement-4 nowhere",
        "esker placement remove",
        "esker placement transfer-leader",
        "esker kv get k\\x0",
        "esker kv put k",
        "esker kv put k v --file f",
        "esker kv put k v --ttl 1500ms",
        "esker kv cas k v",
        "esker kv cas k v --absent --expect u",
        "esker txn get k --at 5s",
        "esker region scatter 2 --all",
        "esker --json",
        "esker --placement",
        "esker --json playground",
        "esker kv scan --limit -1",
        "esker playground --stores 0",
        "esker playground --placements 2",
        "esker start --data-dir d --listen 127.0.0.1:0 --join 127.0.0.1:1",
        "esker start --data-dir d --listen 256.1:1 --join 127.0.0.1:1",
        "esker start --data-dir d --listen :::1 --join 127.0.0.1:1",
        "esker start --data-dir d --listen 127.0.0.1:1 --join 127.0.0.1:0",
        "esker start --data-dir d --listen 127.0.0.1:1 --join 127.0.0.1:1 --advertise a:0",
        "esker start --data-dir d --listen 127.0.0.1:1 --join 127.0.0.1:1 --advertise a",
        "esker start --data-dir d --listen 127.0.0.1:1 --join 127.0.0.1:1 --roles leader",
    ] {
        let error = parse(line).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn where_one_of_several_options_is_needed_all_are_named() {
    for (line, options) in [
        ("esker store limit 4", "--incoming <N>|--outgoing <N>|--incoming-mib <MIB>"),
        ("esker store weigh 4", "--leaders <PERCENT>|--data <PERCENT>"),
    ] {
        let error = parse(line).expect_err(line).to_string();
        assert!(error.contains(options), "{line}: {error}");
    }
}

#[test]
fn a_malformed_address_says_what_is_wrong_with_it() {
    let error = parse("esker store list --placement 127.0.0.1").expect_err("the port is missing");
    assert_eq!(error.kind(), ErrorKind::ValueValidation);
    assert!(error.to_string().contains("the port is missing"), "{error}");
}

#[test]
fn a_malformed_escape_says_which() {
    let error = parse("esker region key a\\q").expect_err("no such escape");
    assert!(error.to_string().contains("`\\q` is not an escape"), "{error}");
}

#[test]
fn every_command_takes_version_unless_it_is_a_key_or_a_value() {
    for line in ["esker kv --version", "esker store list -V", "esker kv get k --version"] {
        assert_eq!(parse(line).expect_err(line).kind(), ErrorKind::DisplayVersion, "{line}");
    }
    let debug = format!("{:?}", parse("esker kv put -V --version").expect("a key and a value"));
    assert!(debug.contains("-V") && debug.contains("--version"), "{debug}");
}

#[test]
fn a_duration_may_have_several_units() {
    for (typed, seconds) in [("90s", 90), ("1h30m", 5_400), ("1d12h", 129_600), ("+2h", 7_200)] {
        assert_eq!(number::time(typed), Ok(std::time::Duration::from_secs(seconds)), "{typed}");
    }
    for wrong in ["", "0s", "999ms", "90", "off", "1h30", "367d", "-1h"] {
        assert!(number::time(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn errors_are_one_line() {
    let reason = "its log\n  is full".to_owned();
    let error = esker_client::ClientError::RegionRefused { region: RegionId(2), reason };
    assert!(one_line(CliError::from(error)).starts_with("region 2 refused: its log is full; "));
}

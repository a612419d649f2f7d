//! `esker cert`: the files that it writes, what it refuses, and how a client command chooses among them.

mod cluster;
mod defaults;
mod tikv_client;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use esker::{Credentials, Tls};
use serde_json::Value;

use crate::common::certs::{ADMIN, Certs};
use crate::common::process::{Finished, free_address, run};

fn files(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("the folder exists").flatten();
    let mut names: Vec<_> =
        entries.map(|it| it.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names
}

/// The name and the state of each certificate but the CAs.
async fn states(certs: &Certs) -> Vec<String> {
    let listed = certs.run(&["list"]).await;
    let rows = listed.as_array().expect("a list").iter().filter(|row| row["role"] != "ca");
    rows.map(|row| format!("{} {}", text(&row["name"]), text(&row["state"]))).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

#[track_caller]
fn assert_refused(finished: &Finished, status: i32, reason: &str) {
    assert_eq!(finished.status.code(), Some(status), "{finished:?}");
    assert!(finished.errors.contains(reason), "no `{reason}` in {finished:?}");
}

#[tokio::test]
async fn three_commands_write_the_files_of_a_node_and_a_client() {
    let certs = Certs::new().await;
    let stems = ["ca", "client.admin", "node"];
    let mut expected = stems.map(|stem| [format!("{stem}.crt"), format!("{stem}.key")]).concat();
    expected.insert(4, "issued.pem".to_owned());
    assert_eq!(files(certs.dir()), expected);
    for stem in stems {
        let key = fs::metadata(certs.dir().join(format!("{stem}.key"))).expect("it exists");
        assert_eq!(key.permissions().mode() & 0o777, 0o600, "{stem}");
    }
    let key = fs::read_to_string(certs.dir().join("node.key")).expect("it exists");
    assert!(key.contains("MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEH"), "it is not P-256 in PKCS#8");
    assert_eq!(certs.tls("node").check_node("localhost:1"), Ok(()));
    assert!(certs.tls("node").check_node("127.0.0.2:1").is_err());
    assert!(certs.tls(ADMIN).check_node("localhost:1").is_err());

    certs.client("shop", &["--role", "Read_Only", "--prefix", "a\\x00/"]).await;
    let listed = certs.run(&["list"]).await;
    let roles: Vec<_> = listed.as_array().expect("a list").iter().map(|it| &it["role"]).collect();
    assert_eq!(roles, ["ca", "node", "admin", "read-only"]);
    assert_eq!(listed[1]["hosts"], serde_json::json!(["127.0.0.1", "localhost"]));
    assert_eq!(listed[3]["prefix"], "a\\x00/");
    let table = certs.try_run(&["list"]).await.output;
    assert!(table.contains("prefix a\\x00/") && !table.contains("PRIVATE"), "{table}");
}

#[tokio::test]
async fn a_refused_command_names_the_cause_and_changes_nothing() {
    let certs = Certs::new().await;
    let contents = || -> Vec<_> {
        files(certs.dir()).iter().map(|it| fs::read(certs.dir().join(it)).ok()).collect()
    };
    let (before, foreign) = (contents(), Certs::new().await);
    let with_foreign_key =
        format!("create-client a --role admin --ca-key {}/ca.key", foreign.arg());
    let of_foreign_ca = format!("revoke {}/node.crt", foreign.arg());
    for (line, status, reason) in [
        ("create-ca", 1, "--rotate"),
        ("create-node db-1", 1, "--overwrite"),
        ("create-node 0.0.0.0 --overwrite", 2, "--advertise"),
        ("create-client admin --role admin", 1, "--overwrite"),
        ("create-client ../a --role admin", 2, "letters, digits"),
        ("create-client a --role root", 2, "read-only and monitor"),
        ("create-client a --role node", 2, "create-node"),
        ("create-client a --role admin --prefix a", 2, "cannot be confined"),
        ("create-client a --role client --prefix a --keyspace b", 2, "cannot be used with"),
        ("create-client a --role client --prefix a --safe-point", 2, "safe point"),
        ("create-client a --role client --lifetime 4000d", 1, "outlive its CA"),
        (&*with_foreign_key, 1, "is not the key of a CA"),
        ("revoke nobody", 1, "esker cert list"),
        ("revoke ca.crt", 1, "is a CA"),
        ("revoke --serial xyz", 2, "hexadecimal"),
        (&*of_foreign_ca, 1, "another CA"),
    ] {
        let words: Vec<_> = line.split(' ').collect();
        assert_refused(&certs.try_run(&words).await, status, reason);
    }
    assert!(before == contents());
    assert_refused(&run(&["cert", "list"]).await, 2, "--certs-dir");
}

#[tokio::test]
async fn a_folder_for_one_machine_is_complete_and_has_no_other_key() {
    let (certs, root) = (Certs::new().await, tempfile::tempdir().expect("a temporary directory"));
    let out = root.path().join("db-2");
    certs.run(&["revoke", ADMIN]).await;
    certs.run(&["create-node", "db-2:2379", "--out", out.to_str().expect("UTF-8")]).await;
    assert_eq!(files(&out), ["ca.crl", "ca.crt", "node.crt", "node.key"]);
    let tls = Tls::load(Credentials::node(&out)).expect("the folder is complete");
    assert_eq!(tls.check_node("db-2:2379"), Ok(()));
}

#[tokio::test]
async fn a_renewal_widens_rights_only_when_told_to() {
    let (certs, out) = (Certs::new().await, tempfile::tempdir().expect("a temporary directory"));
    let renewal = ["create-client", "bill", "--role", "client", "--overwrite"];
    let with = |flags: &[&'static str]| [&renewal[..], flags].concat();
    let elsewhere = [&renewal[..], &["--out", out.path().to_str().expect("UTF-8")]].concat();
    certs.run(&with(&["--prefix", "bill/"])).await;
    certs.run(&with(&["--prefix", "bill/"])).await;
    let before = fs::read(&certs.files("bill")[1]).expect("it was issued");
    for words in [&with(&[]), &with(&["--prefix", "b"]), &with(&["--keyspace", "bill"]), &elsewhere]
    {
        assert_refused(&certs.try_run(words).await, 1, "--widen");
    }
    // A folder of release 0.2.0 has no record.
    fs::remove_file(certs.dir().join("issued.pem")).expect("it exists");
    assert_refused(&certs.try_run(&renewal).await, 1, "prefix bill/");
    assert_eq!(fs::read(&certs.files("bill")[1]).ok(), Some(before));
    assert_eq!(files(out.path()), [""; 0]);
    assert!(certs.run(&with(&["--widen"])).await[0]["prefix"].is_null());
}

#[tokio::test]
async fn a_corrupt_revocation_list_is_not_signed_again() {
    let certs = Certs::new().await;
    certs.run(&["revoke", "--serial", "1f"]).await;
    let path = certs.dir().join("ca.crl");
    let mut list = fs::read(&path).expect("it was written");
    // The list ends with its signature.
    let end = list.windows(9).position(|bytes| bytes == b"\n-----END").expect("it is PEM");
    let at = (0..end - 12).rfind(|at| list[*at] != b'\n').expect("it has digits");
    list[at] = if list[at] == b'A' { b'B' } else { b'A' };
    fs::write(&path, &list).expect("it is writable");
    assert_refused(&certs.try_run(&["revoke", ADMIN]).await, 1, "wrong signature");
    assert_eq!(fs::read(&path).ok(), Some(list));
}

#[tokio::test]
async fn revocations_add_up_across_a_rotation_of_the_ca() {
    let certs = Certs::new().await;
    certs.client("a", &["--role", "client"]).await;
    certs.client("b", &["--role", "client"]).await;
    assert_eq!(certs.run(&["revoke", "a"]).await["changed"], true);
    assert_eq!(certs.run(&["revoke", "a"]).await["changed"], false);
    let bundle = certs.run(&["create-ca", "--rotate"]).await;
    assert_eq!(bundle.as_array().map(Vec::len), Some(2));
    let new = certs.run(&["create-client", "c", "--role", "client"]).await;
    assert!(text(&new[0]["issuer"]).contains(text(&bundle[0]["name"])), "{new} {bundle}");
    certs.run(&["revoke", "b"]).await;
    certs.run(&["revoke", "--serial", &text(&new[0]["serial"]).to_uppercase()]).await;
    let expected = ["127.0.0.1 valid", "a revoked", "admin valid", "b revoked", "c revoked"];
    assert_eq!(states(&certs).await, expected);

    assert_refused(&certs.try_run(&["drop-old-ca"]).await, 1, "client.admin.crt, node.crt:");
    certs.run(&["create-node", "127.0.0.1", "--overwrite"]).await;
    certs.client(ADMIN, &["--role", "admin", "--overwrite"]).await;
    assert_eq!(certs.run(&["drop-old-ca"]).await, serde_json::json!([bundle[0]]));
    let expected = ["127.0.0.1 valid", "a unknown CA", "admin valid", "b unknown CA", "c revoked"];
    assert_eq!(states(&certs).await, expected);
}

#[tokio::test]
async fn a_key_from_before_a_rotation_neither_signs_nor_drops_the_new_ca() {
    let certs = Certs::new().await;
    let old = certs.dir().join("elsewhere");
    fs::rename(certs.dir().join("ca.key"), &old).expect("it exists");
    certs.run(&["create-ca", "--rotate"]).await;
    let old = ["--ca-key", old.to_str().expect("the path is UTF-8")];
    for words in [&["create-node", "127.0.0.1", "--overwrite"][..], &["drop-old-ca"]] {
        let finished = certs.try_run(&[words, &old].concat()).await;
        assert_refused(&finished, 1, "lacks the key of the newest CA");
    }
    let revoked = certs.try_run(&["revoke", "--serial", "1f"]).await;
    assert!(revoked.status.success() && revoked.errors.contains("it stays valid"), "{revoked:?}");
}

#[tokio::test]
async fn the_list_shows_files_that_do_not_fit() {
    let certs = Certs::new().await;
    let file = |name| certs.dir().join(name);
    fs::copy(file("node.key"), file("client.admin.key")).expect("both exist");
    fs::remove_file(file("node.key")).expect("it exists");
    fs::write(file("client.b.crt"), "-----BEGIN CERTIFICATE-----\nAAAA").expect("it is writable");
    assert_eq!(states(&certs).await, ["127.0.0.1 no key", "admin wrong key", " unreadable"]);
}

#[tokio::test]
async fn a_command_does_not_guess_among_clients() {
    let (certs, nowhere) = (Certs::new().await, free_address());
    fs::remove_file(certs.dir().join("client.admin.crt")).expect("it exists");
    certs.client("a", &["--role", "client"]).await;
    certs.client("b", &["--role", "monitor"]).await;
    let status = ["status", "--placement", &nowhere];
    let unnamed = run(&[&status[..], &["--certs-dir", certs.arg()]].concat()).await;
    assert_refused(&unnamed, 1, "choose one of a, b with --user");
    assert_refused(&certs.command("c", &nowhere, &["status"]).await, 1, "no client.c.crt");
    assert_refused(&run(&[&status[..], &["--user", "a"]].concat()).await, 2, "--certs-dir");
}

#[tokio::test]
async fn a_node_with_unusable_security_settings_makes_nothing_on_disk() {
    let (root, address) = (tempfile::tempdir().expect("a temporary directory"), free_address());
    let (empty, data) = (root.path().to_str().expect("UTF-8"), root.path().join("data"));
    let data = data.to_str().expect("UTF-8");
    let start = ["start", "--data-dir", data, "--listen", &address, "--join", &address];
    for (flags, status, reason) in [
        (["--tls-mode", "require"], 1, "tls-mode needs certificates"),
        (["--tls-mode", "on"], 2, "accept, prefer or require"),
        (["--set", "insecure=perhaps"], 2, "insecure"),
        (["--certs-dir", ""], 2, "certs-dir is empty"),
        (["--certs-dir", empty], 1, "esker cert"),
        (["--probe-listen", "9090"], 2, "the port is missing"),
    ] {
        assert_refused(&run(&[&start[..], &flags].concat()).await, status, reason);
        assert_eq!(files(root.path()), [""; 0]);
    }
}

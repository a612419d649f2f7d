//! What outlasts a change of the files: revocations, and the connections of a renewed certificate.
//! And what does not outlast its dates: a CA.

use std::fs;
use std::time::{Duration, SystemTime};

use esker_rpc::proto::tikvpb::BatchCommandsRequest;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::tls::{Credentials, Tls, TlsMode};
use rcgen::{IsCa, KeyUsagePurpose};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::{connect, fails_with, get, has_reloaded, serve, serve_folder};
use crate::pki::{Ca, expired, expiring, write};
use crate::support::soon;

/// Opens a call, and returns a task that ends when the call does, as with its connection.
async fn open_call(channel: &Channel) -> JoinHandle<()> {
    let requests = futures_util::stream::pending::<BatchCommandsRequest>();
    let call = TikvClient::new(channel.clone()).batch_commands(requests).await;
    let mut responses = call.expect("the call begins").into_inner();
    tokio::spawn(async move { drop(responses.message().await) })
}

#[tokio::test]
async fn a_revocation_outlasts_an_older_list_a_corrupt_one_and_a_restart_without_any() {
    let (ca, data) = (Ca::new("ca"), tempfile::tempdir().expect("a temporary directory"));
    let (server, tls, folder) = serve_folder(&ca, &ca.node()).await;
    let (folder, saved) = (folder.path(), data.path().join("REVOKED"));
    tls.keep_revocations_in(&saved).expect("there is no file yet");
    let revoked = ca.admin("revoked");
    let (list, client) = (ca.revoking(&[&revoked]).der().to_vec(), revoked.tls(&ca));
    let mut corrupt = list.clone();
    let serial = list.windows(8).position(|bytes| bytes == revoked.serial.to_be_bytes());
    corrupt[serial.expect("the list has it") + 7] ^= 1;
    for (content, is_failing) in
        [(list, false), (ca.revoking(&[]).der().to_vec(), false), (corrupt, true)]
    {
        write(folder, "ca.crl", content);
        has_reloaded(&server, folder, &ca).await;
        assert!(connect(&server, &client).await.is_err_and(|it| it.contains("is revoked")));
        super::until("the gauge follows", async || tls.is_reload_failing() == is_failing).await;
    }
    server.stop().await;

    let error = Tls::load(Credentials::node(folder)).expect_err("the list is corrupt");
    assert!(error.to_string().contains("wrong signature"), "{error}");
    fs::remove_file(folder.join("ca.crl")).expect("it exists");
    let restarted = Tls::load(Credentials::node(folder)).expect("the files are valid");
    restarted.keep_revocations_in(&saved).expect("the file is whole");
    let server = serve(restarted.clone(), TlsMode::Require).await;
    assert!(connect(&server, &client).await.is_err_and(|it| it.contains("is revoked")));
    assert!(connect(&server, &ca.admin("other").tls(&ca)).await.is_ok());
    write(data.path(), "REVOKED", "{");
    assert!(restarted.keep_revocations_in(&saved).is_err());
    server.stop().await;
}

#[tokio::test]
async fn only_a_ca_within_its_dates_vouches_for_a_certificate() {
    let ca = Ca::new("ca");
    let (server, _, folder) = serve_folder(&ca, &ca.node()).await;
    let unfit = [
        Ca::adjusted("expired", expired),
        Ca::adjusted("leaf", |params| params.is_ca = IsCa::ExplicitNoCa),
        Ca::adjusted("for lists", |params| params.key_usages = vec![KeyUsagePurpose::CrlSign]),
    ];
    let brief = Ca::adjusted("brief", expiring(SystemTime::now() + Duration::from_secs(8)));
    let bundle: String = unfit.iter().chain([&ca, &brief]).map(|it| it.pem.as_str()).collect();
    write(folder.path(), "ca.crt", bundle);
    has_reloaded(&server, folder.path(), &ca).await;
    let channel = connect(&server, &brief.admin("ops").tls(&ca)).await.expect("it is still valid");
    assert_eq!(get(&channel).await, Ok(()));
    for issuer in &unfit {
        assert!(connect(&server, &issuer.admin("ops").tls(&ca)).await.is_err());
    }
    fails_with(&channel, "refused").await;
    server.stop().await;
}

#[tokio::test]
async fn a_call_outlasts_the_certificates_of_both_sides_if_they_were_renewed() {
    let (ca, end) = (Ca::new("ca"), SystemTime::now() + Duration::from_secs(7));
    let node = ca.issue("node", "node", &["127.0.0.1"], expiring(end)).tls(&ca);
    let server = serve(node.clone(), TlsMode::Require).await;
    let brief = |name| ca.issue(name, "admin", &[], expiring(end));
    let (old, demoted) = (brief("renewed"), brief("demoted").tls(&ca));
    let (renewed, lapsed) = (old.tls(&ca), brief("lapsed").tls(&ca));
    let call =
        async |tls: &Tls| open_call(&connect(&server, tls).await.expect("it is valid")).await;
    let (kept, ending) = (call(&renewed).await, [call(&lapsed).await, call(&demoted).await]);

    node.replace(ca.node().credentials(&ca)).expect("it is valid");
    renewed.replace(ca.admin("renewed").credentials(&ca)).expect("it is valid");
    let narrower = ca.issue("demoted", "monitor", &[], |_| {});
    demoted.replace(narrower.credentials(&ca)).expect("it is valid");
    for call in ending {
        soon("a call without a renewal ends", call).await.expect("it does not panic");
    }
    // By the time that a later certificate has expired, both sides have checked the renewed ones.
    let later = ca.issue("later", "admin", &[], expiring(end + Duration::from_secs(4))).tls(&ca);
    soon("a later call ends", call(&later).await).await.expect("it does not panic");
    assert!(!kept.is_finished());

    let list = ca.revoking(&[&old]).der().to_vec();
    node.replace(ca.node().credentials(&ca).with_revocation_list(list)).expect("it is valid");
    soon("revoking the old certificate ends it", kept).await.expect("it does not panic");
    server.stop().await;
}

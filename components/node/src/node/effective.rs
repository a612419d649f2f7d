//! The settings that are in effect on a node, for its log and its console.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use super::{NodeBuilder, Roles, descriptors};

/// Logs what a node starts with.
pub(super) fn log_start(builder: &NodeBuilder, directory: &Path, address: &str, roles: Roles) {
    let roles = match roles {
        Roles { placement: true, store: true } => "placement,store",
        Roles { placement: true, store: false } => "placement",
        Roles { placement: false, .. } => "store",
    };
    let labels: Vec<_> =
        builder.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    tracing::info!(
        version = %env!("CARGO_PKG_VERSION"),
        data_dir = %std::path::absolute(directory).as_deref().unwrap_or(directory).display(),
        listen = %builder.listen,
        advertise = %address,
        join = %builder.join.join(","),
        %roles,
        labels = (!labels.is_empty()).then(|| tracing::field::display(labels.join(","))),
        "starting a node"
    );
    let settings = numbers_and_switches(builder).map(|(name, value)| format!("{name}={value}"));
    let security = builder.effective_security(directory).into_iter();
    let settings: Vec<_> =
        settings.chain(security.map(|(name, value)| format!("{name}={value}"))).collect();
    tracing::info!("effective settings: {}", settings.join(" "));
}

/// The values in effect, except for the security settings.
fn numbers_and_switches(builder: &NodeBuilder) -> impl Iterator<Item = (String, Value)> {
    let descriptors = builder.max_descriptors.unwrap_or_else(descriptors::current);
    let values = builder.settings.resolved(descriptors).values().into_iter();
    values.filter(|(name, value)| !value.is_string() && name != "insecure")
}

/// The values in effect for the node's report, with switches as 0 or 1. Other nodes read that report,
/// and during an upgrade those of release 0.2.0 accept only numbers.
pub(super) fn effective_settings(builder: &NodeBuilder) -> BTreeMap<String, u64> {
    let number = |value: Value| value.as_u64().or(value.as_bool().map(u64::from));
    numbers_and_switches(builder).filter_map(|(name, value)| Some((name, number(value)?))).collect()
}

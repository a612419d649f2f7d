//! The verdict, which turns the facts of a status into problems and their remedies. It is the only
//! place that judges a cluster, for both the console and `esker status`.

#[cfg(test)]
mod tests;

use esker_placement::OperatorLimits;

use super::census::Misplaced;
use super::certificates::CertificateFaults;
use super::status::{Member, Problem, RegionCounts, Severity, Status, Store, StoreState, Verdict};

/// The most stores or members that one message names.
const MAX_NAMED: usize = 4;
/// A disk with less than this percentage free gets a notice.
const LOW_SPACE_PERCENT: u64 = 10;
/// A last backup that is older than this gets a notice, because a daily backup has been missed.
const MAX_BACKUP_AGE_MS: u64 = 26 * 3_600_000;
/// The address that commands take without `--placement`.
const DEFAULT_PLACEMENT: &str = "127.0.0.1:2379";

/// The remedy for a failure that refused certificates may explain. Those nodes still run, so no
/// unsafe recovery is suggested.
const CERTIFICATES_FIRST: &str = "Fix the certificates first.";

/// The facts that the verdict needs in addition to the status.
#[derive(Debug, Default)]
pub struct Context {
    /// Whether the leader is so new that regions may not have reported yet.
    pub is_learning: bool,
    pub max_replicas: usize,
    /// The number of stores, including those that have left.
    pub stores_ever: usize,
    pub down_after_ms: u64,
    /// The stores with a replica that its leader reports as down.
    pub reported_down: Vec<u64>,
    /// Whether a running operator may add a missing replica.
    pub is_repairing: bool,
    /// Whether `replica-schedule-limit` is 0, so that no replica is repaired or drained.
    pub are_repairs_off: bool,
    pub paused: Vec<&'static str>,
    /// The safe point's delay in milliseconds, and what holds it back.
    pub gc_delay: Option<(u64, String)>,
    pub certificates: CertificateFaults,
    pub misplaced: Misplaced,
    /// The nodes whose clocks are wrong, and by how many milliseconds each is ahead.
    pub clock_skews: Vec<(String, i64)>,
}

/// The problems found so far, and the `--placement` flag that their commands need.
struct Findings {
    problems: Vec<Problem>,
    flag: String,
}

impl Findings {
    /// Adds a problem. `command` is the suggested command without `esker`, or empty if none helps.
    fn add(&mut self, (severity, kind): (Severity, &str), what: String, todo: &str, command: &str) {
        self.problems.push(Problem {
            severity,
            kind: kind.to_owned(),
            message: what,
            remedy: todo.to_owned(),
            command: (!command.is_empty()).then(|| format!("esker {command}{}", self.flag)),
        });
    }
}

/// Fills in the problems, the verdict and the summary.
pub fn judge(mut status: Status, context: &Context) -> Status {
    let responding = || status.members.iter().filter(|member| member.responds);
    let entry = responding().find(|member| member.leads).or_else(|| responding().next());
    let entry = entry.map(|member| &member.address).filter(|it| *it != DEFAULT_PLACEMENT);
    let flag = entry.map(|address| format!(" --placement {address}")).unwrap_or_default();
    let mut found = Findings { problems: Vec::new(), flag };
    match status.regions {
        Some(regions) => {
            repairs_off(&mut found, context);
            store_failures(&mut found, regions, &status.stores, context);
            member_failures(&mut found, &status.members, context);
            drains(&mut found, &status.stores);
            disks(&mut found, &status.stores, context);
            region_faults(&mut found, regions, &status.stores, context);
            misplaced(&mut found, &context.misplaced);
            clocks(&mut found, &status, &context.clock_skews);
            notices(&mut found, &status.stores, context);
            backups(&mut found, &status);
        }
        None => missing_leader(&mut found, &status.members, context),
    }
    untrusted_nodes(&mut found, &context.certificates);
    certificate_notices(&mut found, &context.certificates);
    status.problems = found.problems;
    status.problems.sort_by_key(|problem| problem.severity);
    let first = status.problems.first().map(|problem| (problem.severity, &problem.message));
    (status.verdict, status.summary) = match first {
        Some((Severity::Critical, why)) => {
            (Verdict::Unavailable, format!("The cluster is unavailable: {why}."))
        }
        Some((Severity::Warning, why)) => {
            (Verdict::Degraded, format!("The cluster is degraded: {why}."))
        }
        Some((Severity::Notice, _)) | None => {
            let stores = count(status.stores.len(), "store serves", "stores serve");
            let regions = count(status.regions.map_or(0, |it| it.total), "region", "regions");
            (Verdict::Healthy, format!("The cluster is healthy: {stores} {regions}."))
        }
    };
    status
}

/// Reports untrusted nodes first, and with the highest severity found, because they cause the other
/// problems.
fn untrusted_nodes(found: &mut Findings, faults: &CertificateFaults) {
    let Some((first, cause)) = faults.untrusted.first() else { return };
    let addresses = named(faults.untrusted.iter().map(|(address, _)| address.clone()));
    let what = match faults.untrusted.len() {
        1 => format!("the node at {addresses} is not trusted: {cause}"),
        _ => format!("the nodes at {addresses} are not trusted; at {first}, {cause}"),
    };
    let todo = "Check that all nodes have the same ca.crt. Then issue the certificate again with \
                `esker cert create-node --overwrite`, and copy it to its node.";
    let severity = found.problems.iter().map(|it| it.severity).fold(Severity::Warning, Ord::min);
    found.add((severity, "certificate_untrusted"), what, todo, "");
    found.problems.rotate_right(1);
}

fn certificate_notices(found: &mut Findings, faults: &CertificateFaults) {
    if let Some((address, left_ms)) = faults.expiring.iter().min_by_key(|(_, left_ms)| left_ms) {
        let left = duration((*left_ms).max(60_000));
        let mut what = format!("the certificate of {address}, or its CA, expires in {left}");
        if let others @ 1.. = faults.expiring.len() - 1 {
            what += &format!(", and {}", count(others, "other soon after", "others soon after"));
        }
        let todo = "Issue it again with `esker cert create-node --overwrite`. If `esker cert list` \
                    shows that the CA expires, run `esker cert create-ca --rotate` first.";
        found.add((Severity::Notice, "certificate_expiring"), what, todo, "");
    }
    if !faults.not_reloaded.is_empty() {
        let addresses = named(faults.not_reloaded.iter().cloned());
        let what = format!("a changed TLS file is not in effect at {addresses}");
        let todo =
            "Correct it before the next restart. The node's log names the file and the cause.";
        found.add((Severity::Notice, "certificate_not_reloaded"), what, todo, "");
    }
}

fn missing_leader(found: &mut Findings, members: &[Member], context: &Context) {
    let responding = members.iter().filter(|member| member.responds).count();
    let silent = named(members.iter().filter(|it| !it.responds).map(|it| it.address.clone()));
    if let Some(leader) = members.iter().find(|member| member.leads) {
        let what = format!("placement's leader at {} gives no status", leader.address);
        let todo = "It was just elected, or is overloaded. Check the stores:";
        found.add((Severity::Warning, "no_status"), what, todo, "store list");
    } else if responding * 2 > members.len() {
        let what = "placement has no leader, although a majority of its members respond".to_owned();
        let todo = "An election takes seconds. If this lasts, read the members' logs, and check \
                    that they reach each other.";
        found.add((Severity::Critical, "no_leader"), what, todo, "");
    } else {
        let verb = if responding == 1 { "responds" } else { "respond" };
        let all = count(members.len(), "member", "members");
        let what = format!("placement has no quorum, because {responding} of {all} {verb}");
        let is_untrusted = |member: &Member| context.certificates.is_untrusted(&member.address);
        let (todo, command) = if members.iter().any(is_untrusted) {
            (CERTIFICATES_FIRST.to_owned(), "")
        } else if responding == 0 {
            (format!("Start the members at {silent}, or check the network."), "")
        } else {
            let lost = "If they run, check the network, and ask one of them for the status. Only if \
                        their disks are permanently lost, plan an unsafe recovery:";
            (format!("Start the members at {silent}. {lost}"), "placement recover")
        };
        found.add((Severity::Critical, "no_quorum"), what, &todo, command);
    }
}

fn member_failures(found: &mut Findings, members: &[Member], context: &Context) {
    if let Some(Member { name, .. }) = members.iter().find(|member| member.is_waiting) {
        let what = format!("placement member {name} runs, but has not joined its group");
        let todo = "A start takes seconds. If the member has lost its directory, replace it:";
        let command = format!("placement replace {}", quoted(name));
        found.add((Severity::Warning, "member_waiting"), what, todo, &command);
    }
    let is_silent = |it: &&Member| !it.responds && !context.certificates.is_untrusted(&it.address);
    let silent: Vec<_> = members.iter().filter(is_silent).collect();
    let Some(first) = silent.first() else { return };
    let names = named(silent.iter().map(|member| member.name.clone()));
    let what = match silent.len() {
        1 => format!("placement member {names} does not respond"),
        _ => format!("placement members {names} do not respond"),
    };
    let addresses = named(silent.iter().map(|member| member.address.clone()));
    let todo = format!(
        "Start the node at {addresses}. If its disk is lost, start it empty and replace the member:"
    );
    let command = format!("placement replace {}", quoted(&first.name));
    found.add((Severity::Warning, "member_silent"), what, &todo, &command);
}

/// Reports that repairs are off. This precedes the other warnings, because the repairs that they
/// promise will not happen.
fn repairs_off(found: &mut Findings, context: &Context) {
    if context.are_repairs_off {
        let what =
            "no replica is repaired or drained, because replica-schedule-limit is 0".to_owned();
        let limit = OperatorLimits::default().schedule.replica;
        let command = format!("config set replica-schedule-limit {limit}");
        found.add((Severity::Warning, "repairs_off"), what, "To restore the default:", &command);
    }
}

fn store_failures(
    found: &mut Findings,
    regions: RegionCounts,
    stores: &[Store],
    context: &Context,
) {
    if stores.is_empty() {
        let todo = "Start a node with the role of a store: `esker start --help` shows how.";
        found.add((Severity::Critical, "no_stores"), "no store has joined".to_owned(), todo, "");
    }
    let is_silent = |store: &Store| {
        !store.state.is_live()
            && store.state != StoreState::Corrupt
            && !context.certificates.is_untrusted(&store.address)
    };
    if let Some(group) = Group::of(stores, is_silent) {
        let addresses = named(group.0.iter().map(|store| store.address.clone()));
        let first = group.0[0];
        let (repair, command) = if regions.unavailable > 0 {
            // Suggest no removal: it would be refused, and an empty directory would discard data
            // that is needed.
            (
                "Keep its directory: a region without a majority cannot be repaired.".to_owned(),
                String::new(),
            )
        } else if !can_be_emptied(first, stores, context) {
            let repair = "No other store can take its replicas. If its disk is lost, start it on an \
                          empty directory with --replace.";
            (repair.to_owned(), String::new())
        } else if first.is_leaving {
            ("Placement is replacing its replicas.".to_owned(), String::new())
        } else {
            let when = match first.state {
                StoreState::Down => "now".to_owned(),
                _ => format!("after {}", duration(context.down_after_ms)),
            };
            let repair = format!(
                "Placement replaces its replicas {when}. If its disk is lost, start it with \
                 --replace, or remove it:"
            );
            (repair, format!("store remove {}", first.id))
        };
        let todo = format!("Start the node at {addresses}, or read its log if it runs. {repair}");
        let what = group.says("does not respond", "do not respond");
        found.add((Severity::Warning, "store_silent"), what, &todo, &command);
    }
    if let Some(group) = Group::of(stores, |store| store.state == StoreState::Corrupt) {
        let what = group.says("has stopped on corrupt data", "have stopped on corrupt data");
        let todo = "Check the disk, then start the node on an empty directory with --replace. \
                    This shows what is corrupt:";
        let command = format!("store show {}", group.0[0].id);
        found.add((Severity::Warning, "store_corrupt"), what, todo, &command);
    }
}

/// Whether other stores can take this one's replicas. It also counts the stores that respond,
/// because placement treats a dead store as a possible target until it misses its heartbeats.
fn can_be_emptied(store: &Store, stores: &[Store], context: &Context) -> bool {
    let targets = stores.iter().filter(|it| it.id != store.id && it.state == StoreState::Up);
    store.stranded_region.is_none() && targets.count() >= context.max_replicas
}

fn drains(found: &mut Findings, stores: &[Store]) {
    let blocked = stores.iter().filter(|store| store.is_leaving);
    let blocked = blocked.filter_map(|store| Some((store.id, store.stranded_region?)));
    for (store, region) in blocked.take(MAX_NAMED) {
        let what = format!(
            "store {store} cannot be removed, because no other store can take its replica of region \
             {region}"
        );
        let todo = "Start another store, or find the rule that forbids the move with `esker rule \
                    check`. To keep the store instead:";
        let command = format!("store drain {store} --cancel");
        found.add((Severity::Warning, "drain_blocked"), what, todo, &command);
    }
    if let Some(group) = Group::of(stores, |it| it.is_leaving && it.stranded_region.is_none()) {
        let what = group.says("is being drained", "are being drained");
        let command = format!("store show {}", group.0[0].id);
        found.add((Severity::Notice, "draining"), what, "Follow the progress:", &command);
    }
}

fn disks(found: &mut Findings, stores: &[Store], context: &Context) {
    let live = |is_meant: fn(&Store) -> bool| {
        Group::of(stores, |store| store.state.is_live() && is_meant(store))
    };
    let todo = "Free space, enlarge the disk or add a store. Check whether garbage collection is \
                held back:";
    if let Some(group) = live(|store| store.is_full) {
        let what =
            group.says("has a full disk and takes no data", "have full disks and take no data");
        // With half of the stores full, regions lack a majority that can write.
        let is_most = group.0.len() * 2 >= stores.len();
        let severity = if is_most { Severity::Critical } else { Severity::Warning };
        found.add((severity, "disk_full"), what, todo, "gc --show");
    }
    let is_low = |store: &Store| {
        let is_low = store.available < store.capacity / 100 * LOW_SPACE_PERCENT;
        !store.is_full && (is_low || store.is_low_on_space)
    };
    if let Some(group) = live(is_low) {
        let percent_free = |store: &&Store| store.available / (store.capacity / 100).max(1);
        let least = group.0.iter().map(percent_free).min().unwrap_or_default();
        let what = group.says(
            &format!("is running out of disk space, with {least} % free"),
            &format!("are running out of disk space, the fullest with {least} % free"),
        );
        found.add((Severity::Notice, "disk_low"), what, todo, "gc --show");
    }
    if let Some(group) = live(|store| store.is_slow) {
        let what = group.says("has a slow disk and sheds its leaders", "have slow disks");
        let (todo, command) = if can_be_emptied(group.0[0], stores, context) {
            ("To move the data off the store:", format!("store drain {}", group.0[0].id))
        } else {
            ("No other store can take its data.", String::new())
        };
        let todo = format!("Check the disk and what else uses it. {todo}");
        found.add((Severity::Warning, "disk_slow"), what, &todo, &command);
    }
}

fn region_faults(found: &mut Findings, regions: RegionCounts, stores: &[Store], context: &Context) {
    let lost = stores.iter().filter(|store| !store.state.is_live());
    let lost: Vec<_> = lost.map(|store| store.id.to_string()).collect();
    let is_untrusted = |store: &Store| context.certificates.is_untrusted(&store.address);
    let (todo, command) = if stores.iter().any(is_untrusted) {
        (CERTIFICATES_FIRST, String::new())
    } else if lost.is_empty() {
        ("An election takes seconds. If this lasts, inspect the regions:", "region list".to_owned())
    } else {
        let todo = "Start the stores that do not respond. Only if their disks are permanently lost, \
                    plan an unsafe recovery:";
        (todo, format!("region recover --lost-stores {}", lost.join(",")))
    };
    if regions.unavailable > 0 {
        let some = count(regions.unavailable, "region has", "regions have");
        let what = format!("{some} no leader or no live majority");
        found.add((Severity::Critical, "regions_unavailable"), what, todo, &command);
    }
    if regions.holes > 0 && context.is_learning {
        let what = "placement's new leader has not heard from all regions yet".to_owned();
        found.add((Severity::Warning, "learning"), what, "Wait a few seconds.", "");
    } else if regions.holes > 0 && !stores.is_empty() {
        let what = "no leader serves some of the keys".to_owned();
        found.add((Severity::Critical, "ranges_unknown"), what, todo, &command);
    }
    if regions.conflicts > 0 {
        let what = "two regions claim the same keys".to_owned();
        let todo = "A store runs on an older copy of its data. Find it, and stop it:";
        found.add((Severity::Critical, "regions_conflict"), what, todo, "region list");
    }
    if regions.under_replicated == 0 {
        return;
    }
    let what = count(regions.under_replicated, "region lacks", "regions lack") + " a replica";
    let kind = (Severity::Warning, "under_replicated");
    let is_repairable =
        |store: &Store| !store.state.is_live() && can_be_emptied(store, stores, context);
    if stores.iter().any(is_repairable) {
        found.add(kind, what, "Bring the stores back, or watch the repair:", "operator list");
    } else if !lost.is_empty() {
        found.add(kind, what, "Bring the stores back, or start another store for the repair.", "");
    } else if let Some(group) = Group::of(stores, |it| context.reported_down.contains(&it.id)) {
        let cause = group.says("does not respond to leaders", "do not respond to leaders");
        let addresses = named(group.0.iter().map(|store| store.address.clone()));
        let todo = format!("Check the node at {addresses}, and that the other stores reach it:");
        let command = format!("store show {}", group.0[0].id);
        found.add(kind, format!("{what}, and {cause}"), &todo, &command);
    } else if context.stores_ever < context.max_replicas {
        // The cluster never had more stores, so nothing has failed.
        let (stores, wanted) = (context.stores_ever, context.max_replicas);
        let what =
            format!("with {}, no region has {wanted} replicas", count(stores, "store", "stores"));
        let todo = "Start more stores to survive a failure, or accept fewer replicas:";
        let command = format!("config set max-replicas {stores}");
        found.add((Severity::Notice, "few_stores"), what, todo, &command);
    } else if context.is_repairing {
        found.add(kind, what, "Placement is adding replicas. Watch it:", "operator list");
    } else {
        let todo = "No repair runs. Start another store, or find the rule that cannot be met:";
        found.add(kind, what, todo, "rule check");
    }
}

fn misplaced(found: &mut Findings, misplaced: &Misplaced) {
    if let Some(region) = misplaced.unmet_rule {
        let what =
            format!("region {region} violates its placement rule, and no store fits the rule");
        let todo = "Start or label a store that fits, or change the rule:";
        found.add((Severity::Warning, "rule_unmet"), what, todo, "rule check");
    }
    if misplaced.majorities.is_empty() {
        return;
    }
    let regions = count(misplaced.majorities.values().sum(), "region has", "regions have");
    let hosts = named(misplaced.majorities.keys().cloned());
    let what = format!("{regions} a majority of voters on one host ({hosts})");
    if misplaced.host_count == 2 {
        let todo = "With two hosts, one must hold a majority. Start a store on a third, so that any \
                    host may fail.";
        found.add((Severity::Notice, "shared_host"), what, todo, "");
    } else {
        let todo = "The failure of a host would stop them. Placement moves replicas apart where rules, \
                    labels and free space allow it:";
        found.add((Severity::Warning, "shared_host"), what, todo, "rule check");
    }
}

fn clocks(found: &mut Findings, status: &Status, skews: &[(String, i64)]) {
    let Some((address, ahead_ms)) = skews.iter().max_by_key(|(_, ms)| ms.unsigned_abs()) else {
        return;
    };
    let direction = if *ahead_ms > 0 { "ahead" } else { "behind" };
    let mut what =
        format!("the clock of {address} is {} {direction}", duration(ahead_ms.unsigned_abs()));
    if skews.len() > 1 {
        let others = skews.iter().map(|(other, _)| other.clone()).filter(|other| other != address);
        what += &format!(", and the time is also wrong at {}", named(others));
    }
    let stores = status.stores.iter().map(|store| &store.address);
    let is_alone =
        stores.chain(status.members.iter().map(|it| &it.address)).all(|it| it == address);
    let todo = if is_alone {
        "Correct the clock, and synchronise it with NTP. If it is correct, restart the node: a single node \
         accepts a clock jump only when it starts."
    } else {
        "Correct the clock, and synchronise it with NTP. Expiry is not affected unless most clocks are \
         wrong."
    };
    found.add((Severity::Warning, "clock_skew"), what, todo, "");
}

fn notices(found: &mut Findings, stores: &[Store], context: &Context) {
    if let Some(group) = Group::of(stores, |store| store.is_evicted) {
        let what = group.says("may lead no region", "may lead no region");
        let command = format!("store allow-leaders {}", group.0[0].id);
        found.add((Severity::Notice, "evicted"), what, "When maintenance is over:", &command);
    }
    if !context.paused.is_empty() {
        let names = named(context.paused.iter().map(|name| (*name).to_owned()));
        let what = format!("scheduling is paused for {names}");
        found.add((Severity::Notice, "paused"), what, "To resume it:", "scheduler resume all");
    }
    if let Some((delay_ms, holder)) = &context.gc_delay {
        let what =
            format!("garbage collection is {} behind, held by {holder}", duration(*delay_ms));
        let todo = "Old versions fill the disks meanwhile. Find and end what holds it back:";
        found.add((Severity::Notice, "gc_held"), what, todo, "gc --show");
    }
}

fn backups(found: &mut Findings, status: &Status) {
    for restore in &status.unfinished_restores {
        let what = format!("the restore {} from {} is unfinished", restore.id, restore.source);
        let keys = if restore.is_fenced {
            "Stores refuse its keys to all other clients until it ends."
        } else {
            "Its keys are incomplete."
        };
        let todo = format!(
            "{keys} Unless it is running, run its command again to resume it, or with --abort to \
             cancel it."
        );
        found.add((Severity::Warning, "restore_unfinished"), what, &todo, "");
    }
    if let Some(last) = status.last_backup.as_ref().filter(|it| it.age_ms > MAX_BACKUP_AGE_MS) {
        let what = format!("the last backup is {} old", duration(last.age_ms));
        let command = format!("backup create {}", quoted(&last.location));
        found.add((Severity::Notice, "backup_old"), what, "Take a new one:", &command);
    }
}

/// A non-empty list of stores that one message is about.
struct Group<'a>(Vec<&'a Store>);

impl<'a> Group<'a> {
    fn of(stores: &'a [Store], is_meant: impl Fn(&Store) -> bool) -> Option<Self> {
        let stores: Vec<_> = stores.iter().filter(|store| is_meant(store)).collect();
        (!stores.is_empty()).then_some(Group(stores))
    }

    fn says(&self, of_one: &str, of_many: &str) -> String {
        let ids = named(self.0.iter().map(|store| store.id.to_string()));
        if self.0.len() == 1 {
            format!("store {ids} {of_one}")
        } else {
            format!("stores {ids} {of_many}")
        }
    }
}

/// `a`, `a and b`, or `a, b, c, d and 7 more`.
fn named(names: impl Iterator<Item = String>) -> String {
    let mut names: Vec<_> = names.collect();
    if names.len() > MAX_NAMED + 1 {
        let more = names.split_off(MAX_NAMED).len();
        names.push(format!("{more} more"));
    }
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

/// Quotes a name as one shell word, because operators paste the commands.
fn quoted(name: &str) -> String {
    if name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.:".contains(it)) {
        return name.to_owned();
    }
    format!("'{}'", name.replace('\'', r"'\''"))
}

/// Formats a number with thousands separators, followed by the singular or plural words.
fn count(number: usize, one: &str, many: &str) -> String {
    let mut digits = number.to_string();
    for at in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(at, ',');
    }
    format!("{digits} {}", if number == 1 { one } else { many })
}

fn duration(ms: u64) -> String {
    match (ms / 60_000) as usize {
        0 => count(ms as usize / 1_000, "second", "seconds"),
        minutes @ 1..120 => count(minutes, "minute", "minutes"),
        minutes @ 120..2_880 => count(minutes / 60, "hour", "hours"),
        minutes => count(minutes / 1_440, "day", "days"),
    }
}

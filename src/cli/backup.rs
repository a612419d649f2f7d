//! `esker backup`: takes, restores, lists, verifies and prunes backups.

mod view;

use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};
use esker_backup::{
    CreateOptions, KeyKind, Location, Progress, PruneOptions, RateLimit, RestoreOptions, S3Options,
    Selection,
};
use esker_client::TxnClient;
use esker_client::bulk::BulkClient;
use esker_model::{KeyRange, Timestamp};
use tokio::time::Instant;
use view::{AbortView, BackupView, CreateView, PruneView, RestoreView, ShowView, VerifyView, View};

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::interrupt::Interrupt;
use super::key::Text;
use super::kv::KeyArguments;
use super::number::{Moment, moment, time, whole};
use super::output::{note, print, print_json};
use super::progress;
use super::view::duration;

/// Takes, restores, verifies and prunes backups, in a folder or an S3 bucket
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker backup create /mnt/backups\n  \
                        esker backup create s3://bucket/shop --incremental\n  \
                        esker backup list /mnt/backups\n  \
                        esker backup restore /mnt/backups --placement 10.0.1.1:2379")]
pub struct BackupArguments {
    #[command(subcommand)]
    command: BackupCommand,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    Create(CreateArguments),
    Restore(RestoreArguments),
    /// Lists the backups in a location, oldest first. Needs no cluster
    #[command(after_help = "Examples:\n  esker backup list /mnt/backups")]
    List {
        #[command(flatten)]
        location: LocationArguments,
    },
    /// Describes one backup, and the timestamps that it restores to. Needs no cluster
    #[command(after_help = "Examples:\n  esker backup show /mnt/backups\n  \
                            esker backup show /mnt/backups --id 20260301-020000-0a40001")]
    Show {
        #[command(flatten)]
        location: LocationArguments,
        /// The backup [default: the newest]
        #[arg(long)]
        id: Option<String>,
    },
    /// Reads every file of the backups, and checks it. Needs no cluster
    #[command(after_help = "Examples:\n  esker backup verify /mnt/backups")]
    Verify {
        #[command(flatten)]
        location: LocationArguments,
        /// Only this backup, and those that it builds on
        #[arg(long)]
        id: Option<String>,
    },
    Prune(PruneArguments),
    /// Removes the mark of an unfinished restore, and leaves its partial data
    ///
    /// Use it when the restore's backup is gone. Otherwise run the restore again, to finish it or
    /// with --abort.
    #[command(after_help = "Examples:\n  esker backup unmark 20260301-020000-0a40001-5d41402a")]
    Unmark {
        /// The restore, as `esker status` names it
        restore: String,
    },
}

#[derive(Debug, Args)]
struct LocationArguments {
    /// A folder, or s3://BUCKET/PREFIX with keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    url: String,
    /// The URL of an S3 server other than Amazon's [default: AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL", help_heading = "S3")]
    s3_endpoint: Option<String>,
    /// The bucket's region [default: AWS_REGION, or us-east-1]
    #[arg(long, value_name = "NAME", help_heading = "S3")]
    s3_region: Option<String>,
    /// Without keys, asks the cloud's metadata address for this machine's role
    #[arg(long, help_heading = "S3")]
    s3_instance_credentials: bool,
}

impl LocationArguments {
    fn s3(&self) -> S3Options {
        let mut options = S3Options::from_env();
        options.endpoint = self.s3_endpoint.clone().or(options.endpoint);
        options.region = self.s3_region.clone().or(options.region);
        options.instance_credentials = self.s3_instance_credentials;
        options
    }

    fn open(&self) -> Result<Location, CliError> {
        Ok(Location::open(&self.url, &self.s3())?)
    }
}

#[derive(Debug, Args)]
struct SelectionArguments {
    /// Only this keyspace. --from, --to and --prefix then lie within it
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    #[command(flatten)]
    keys: KeyArguments,
    /// Only transactional keys, and those of etcd's API
    #[arg(long, conflicts_with = "raw")]
    txn: bool,
    /// Only raw keys
    #[arg(long)]
    raw: bool,
}

impl SelectionArguments {
    fn selection(&self) -> Result<Selection, CliError> {
        let (from, to) = self.keys.bounds()?;
        let range = KeyRange::new(from.clone(), Some(to.clone()).filter(|to| !to.is_empty()));
        let range = range.map_err(|_| CliError::EmptyRange { from: Text(from), to: Text(to) })?;
        let mut selection = Selection::range(range);
        selection.keyspace = self.keyspace.clone();
        selection.kind = self.txn.then_some(KeyKind::Txn).or(self.raw.then_some(KeyKind::Raw));
        Ok(selection)
    }
}

/// Copies a running cluster, a keyspace or a range to a location
///
/// Transactional and raw keys are captured at one moment, for which raw writes pause for under a
/// second. Raw keys keep their expiry. Keyspaces, rules and settings are included. After an
/// interruption, the same command resumes the backup.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker backup create /mnt/backups\n  \
                        esker backup create /mnt/backups --incremental --rate-limit 200MiB\n  \
                        esker backup create s3://bucket/shop --keyspace shop")]
struct CreateArguments {
    #[command(flatten)]
    location: LocationArguments,
    /// Stores only the changes since the last backup there. Without one, takes a full backup
    #[arg(long)]
    incremental: bool,
    /// Checks only the sizes of the files that an increment builds on, and does not read them
    #[arg(long, requires = "incremental")]
    skip_verify: bool,
    /// With `false`, raw writes do not pause, and each region's raw keys are captured at a
    /// different moment
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    consistent: bool,
    #[command(flatten)]
    selection: SelectionArguments,
    /// How long old versions are kept for the next increment, or `off` [default: 25h with
    /// --incremental]
    #[arg(long, value_name = "DURATION", value_parser = hold)]
    hold: Option<Duration>,
    /// How long an interrupted backup can resume, and holds garbage collection back
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = time)]
    resume_within: Duration,
    /// Starts from scratch, even if an interrupted backup could resume
    #[arg(long)]
    restart: bool,
    /// The most bytes per second to read from the cluster, or `off`
    #[arg(long, value_name = "SIZE", default_value = "10MiB", value_parser = progress::rate_limit)]
    rate_limit: RateLimit,
}

fn hold(typed: &str) -> Result<Duration, String> {
    if matches!(typed.trim().to_lowercase().as_str(), "off" | "0" | "0s") {
        return Ok(Duration::ZERO);
    }
    time(typed).map_err(|advice| format!("{advice}, or `off`"))
}

/// Restores a backup into a cluster of any size that has no keys in the restored ranges
///
/// It splits and scatters the regions, writes through Raft, and reads everything back. Keep clients
/// out until it ends; until then `esker status` shows it as unfinished. After an interruption, the
/// same command resumes the restore.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker backup restore /mnt/backups\n  \
                        esker backup restore /mnt/backups --at 2026-03-01T14:30:00Z\n  \
                        esker backup restore s3://bucket/all --keyspace shop")]
struct RestoreArguments {
    #[command(flatten)]
    location: LocationArguments,
    /// The backup [default: the newest, if all cover the same keys of one cluster]
    #[arg(long)]
    id: Option<String>,
    /// The moment to restore to: a timestamp, a time such as 2026-03-01T14:30:00Z, or -2h
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = restore_point)]
    at: Option<Moment>,
    #[command(flatten)]
    selection: SelectionArguments,
    /// Leaves the cluster's rules and settings as they are
    #[arg(long)]
    skip_settings: bool,
    /// Continues even if no backup has the last versions of a range that was deleted
    #[arg(long)]
    allow_gaps: bool,
    /// Abandons this unfinished restore, and deletes all keys that it was to restore
    #[arg(long)]
    abort: bool,
    /// The most bytes per second to write to the cluster, or `off`
    #[arg(long, value_name = "SIZE", default_value = "off", value_parser = progress::rate_limit)]
    rate_limit: RateLimit,
}

fn restore_point(typed: &str) -> Result<Moment, String> {
    if !typed.contains(':') {
        return moment(typed).map_err(|advice| format!("{advice}; or write 2026-03-01T14:30:00Z"));
    }
    esker_backup::timestamp_of(typed).map(Moment::At).ok_or_else(|| {
        "write a time with its zone, such as 2026-03-01T14:30:00Z or 2026-03-01T15:30:00+01:00"
            .into()
    })
}

/// Removes old backups, and never one that a remaining increment needs. Needs no cluster
///
/// It first reads the backups that will remain, and removes nothing if one is faulty. The newest
/// complete backup always stays, unless --id names it. An incomplete backup is removed once it has
/// written nothing for a day.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker backup prune /mnt/backups --keep 7\n  \
                        esker backup prune /mnt/backups --keep-for 30d --dry-run")]
struct PruneArguments {
    #[command(flatten)]
    location: LocationArguments,
    /// Keeps this many of the newest backups
    #[arg(long, value_name = "N", value_parser = whole(1_u32, 1_000_000),
          required_unless_present_any = ["keep_for", "id", "incomplete"])]
    keep: Option<u32>,
    /// Keeps the backups that are younger than this, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = time)]
    keep_for: Option<Duration>,
    /// Removes exactly this backup; may be repeated
    #[arg(long, conflicts_with_all = ["keep", "keep_for", "incomplete"])]
    id: Vec<String>,
    /// Removes the incomplete backups that can no longer resume
    #[arg(long)]
    incomplete: bool,
    /// Only shows what would be removed
    #[arg(long)]
    dry_run: bool,
}

impl BackupArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let cluster = &self.cluster;
        match self.command {
            BackupCommand::Create(arguments) => arguments.execute(cluster).await,
            BackupCommand::Restore(arguments) => arguments.execute(cluster).await,
            BackupCommand::Prune(arguments) => arguments.execute(cluster).await,
            BackupCommand::List { location } => {
                let backups = esker_backup::list(&location.open()?).await?;
                report(cluster, &backups.iter().map(BackupView::new).collect::<Vec<_>>())
            }
            BackupCommand::Show { location, id } => {
                let details = esker_backup::show(&location.open()?, id.as_deref()).await?;
                report(cluster, &ShowView::new(details))
            }
            BackupCommand::Verify { location, id } => {
                let (location, progress, began) =
                    (location.open()?, Progress::new(), Instant::now());
                let work = esker_backup::verify(&location, id.as_deref(), &progress);
                let verified = progress::show(&progress, work).await?;
                report(cluster, &VerifyView::new(verified, began.elapsed()))
            }
            BackupCommand::Unmark { restore } => {
                esker_backup::unmark_restore(&connect(cluster).await?, &restore).await?;
                if cluster.json {
                    return print_json(&serde_json::json!({ "unmarked": restore }));
                }
                print(&format!("the restore {restore} is no longer marked; its partial data stays"))
            }
        }
    }
}

async fn connect(cluster: &ClusterArguments) -> Result<TxnClient, CliError> {
    Ok(TxnClient::new(cluster.kv().await?))
}

fn report(cluster: &ClusterArguments, view: &impl View) -> Result<(), CliError> {
    if cluster.json {
        return print_json(view);
    }
    view.notes().iter().for_each(|line| note(&format!("note: {line}")));
    print(&view.text())
}

/// Shows the progress of `work`. A signal ends it, with an error that says how to resume.
async fn until_interrupted<T>(
    progress: &Progress,
    advice: &str,
    work: impl Future<Output = esker_backup::Result<T>>,
) -> Result<T, CliError> {
    let mut interrupt = Interrupt::listen().map_err(|error| CliError::Server(error.into()))?;
    let work = async {
        tokio::select! {
            done = Box::pin(work) => done.map_err(CliError::from),
            signal = interrupt.recv() => {
                Err(CliError::Server(format!("interrupted by {signal}: {advice}").into()))
            }
        }
    };
    progress::show(progress, work).await
}

impl CreateArguments {
    async fn execute(self, cluster: &ClusterArguments) -> Result<(), CliError> {
        let mut options = CreateOptions::default();
        options.selection = self.selection.selection()?;
        (options.incremental, options.consistent) = (self.incremental, self.consistent);
        options.skip_verify = self.skip_verify;
        (options.hold, options.resume_within) = (self.hold, self.resume_within);
        (options.restart, options.rate) = (self.restart, self.rate_limit);
        let client = connect(cluster).await?;
        let location = Location::create(&self.location.url, &self.location.s3())?;
        let within = duration(self.resume_within.as_millis() as u64);
        let advice =
            format!("the backup is incomplete; run the command again within {within} to resume");
        let (began, work) = (Instant::now(), esker_backup::create(&client, &location, &options));
        let created = until_interrupted(&options.progress, &advice, work).await?;
        report(cluster, &CreateView::new(created, &location, began.elapsed()))
    }
}

impl RestoreArguments {
    async fn execute(self, cluster: &ClusterArguments) -> Result<(), CliError> {
        let mut options = RestoreOptions::default();
        (options.id, options.selection) = (self.id, self.selection.selection()?);
        (options.skip_settings, options.allow_gaps) = (self.skip_settings, self.allow_gaps);
        options.rate = self.rate_limit;
        let location = self.location.open()?;
        let client = connect(cluster).await?;
        options.at = match self.at {
            None => None,
            Some(Moment::At(at)) => Some(at),
            Some(Moment::Ago(ago)) => {
                let now_ms = client.timestamp().await?.physical();
                let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                let at = Timestamp::new(now_ms.saturating_sub(ago_ms), 0);
                // A relative time would mean another moment on the next run, and not resume this
                // restore. So the note gives the timestamp.
                let unfinished = BulkClient::new(client.clone()).status().await;
                if !cluster.json && unfinished.is_ok_and(|status| status.restores.is_empty()) {
                    note(&format!("note: to resume or abort this restore, give --at {}", at.0));
                }
                Some(at)
            }
        };
        if self.abort {
            let work = esker_backup::abort_restore(&client, &location, &options);
            let deleted =
                until_interrupted(&options.progress, "run the command again", work).await?;
            return report(cluster, &AbortView::new(deleted));
        }
        let advice = "the restore is unfinished; run the command again to resume";
        let (began, work) = (Instant::now(), esker_backup::restore(&client, &location, &options));
        let restored = until_interrupted(&options.progress, advice, work).await?;
        report(cluster, &RestoreView::new(restored, began.elapsed()))
    }
}

impl PruneArguments {
    async fn execute(self, cluster: &ClusterArguments) -> Result<(), CliError> {
        let mut options = PruneOptions::default();
        (options.keep, options.keep_for) = (self.keep.map(|keep| keep as usize), self.keep_for);
        (options.ids, options.incomplete, options.dry_run) =
            (self.id, self.incomplete, self.dry_run);
        let location = self.location.open()?;
        let work = esker_backup::prune(&location, &options);
        let pruned = progress::show(&options.progress, Box::pin(work)).await?;
        report(cluster, &PruneView::new(pruned, self.dry_run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_point_is_a_timestamp_or_a_time_with_its_zone() {
        let noon = Moment::At(Timestamp::new(1_772_366_400_000, 0));
        for typed in [
            "2026-03-01T12:00:00Z",
            " 2026-03-01 12:00:00.000z",
            "2026-03-01 12:00Z",
            "2026-03-01T13:30:00+01:30",
            "2026-03-01 07:00:00-0500",
        ] {
            assert_eq!(restore_point(typed), Ok(noon), "{typed}");
        }
        for typed in ["2026-03-01T12:00:00", "2026-02-30T12:00:00Z", "03/01/2026 12:00", "12:00Z"] {
            assert!(restore_point(typed).is_err(), "{typed}");
        }
        assert_eq!(restore_point("-2h"), Ok(Moment::Ago(Duration::from_secs(7_200))));
    }
}

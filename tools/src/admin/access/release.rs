//! `sequor access release`: frees the shared resources of a revoked client.

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{
        buffered_stdout,
        humanize::format_thousands,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, LimitedResourceKind, UsedProducers};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command keeps records, topics, keys, committed offsets and id sequences. It also keeps schedules, leases with \
a user's key, and the fences and producer names that other clients use. Locks are released at once, so stop the \
client's programs first. Without --yes, the command only shows what the client holds.

Examples:
  sequor access revoke billing --all
  sequor access release billing --yes")]
pub(super) struct ReleaseArgs {
    /// The name in the client's certificate.
    client: String,
    /// Also delete the producer names that have written. A program that opens one again may duplicate its records.
    #[arg(long)]
    delete_producers: bool,
    /// Confirm the release.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn release(connected: &Client, args: ReleaseArgs) -> Result<(), CliError> {
    let client = sanitize(&args.client);
    let before = connected.acls().held_resources(&args.client).await?;
    if before.is_empty() {
        return buffered_stdout::print(&format!("{client} holds nothing\n"));
    }
    if !args.yes {
        let held: Vec<_> =
            before.iter().map(|(of, count)| format!("{of}: {}", format_thousands(*count))).collect();
        return Err(CliExitCode::Usage.with_message(format!(
            "nothing was released. {client} holds {}. Pass --yes to confirm",
            held.join(", ")
        )));
    }

    let producers = if args.delete_producers { UsedProducers::Delete } else { UsedProducers::Keep };
    let after = connected.acls().release(&args.client, producers).await?;
    let mut table = Table::new(["resource", "released", "kept", "kept ones"]);
    for (of, count) in before {
        let kept = after.iter().find_map(|&(kind, kept)| (kind == of).then_some(kept)).unwrap_or(0);
        let reason = if kept == 0 { "" } else { describe_kept(of, producers) };
        let released = format_thousands(count.saturating_sub(kept));
        table.add_row(RowStyle::Plain, [of.to_string(), released, format_thousands(kept), reason.to_owned()]);
    }
    buffered_stdout::print(&table.render_text(1..3))
}

/// Says why a release has kept some of a resource, or what frees them.
fn describe_kept(of: LimitedResourceKind, producers: UsedProducers) -> &'static str {
    match of {
        LimitedResourceKind::Leases => "have keys: see `sequor lease list`",
        LimitedResourceKind::Names if producers == UsedProducers::Keep => {
            "have written: see --delete-producers"
        }
        LimitedResourceKind::Names | LimitedResourceKind::Fences => "are used by other clients",
        LimitedResourceKind::ProducerFences => "stay with their producer names",
        LimitedResourceKind::Transactions => "have failed, and end when their keys are deleted",
        LimitedResourceKind::IdempotencyKeys => "expire within 20 minutes",
        LimitedResourceKind::KeyBytes => "stay until `sequor kv del` or their object's command removes them",
        _ => "stay until `sequor topic delete`, a trim or the retention removes them",
    }
}

//! `sequor-lab sameness`: sends the same requests to an etcd and a sequor cluster, and compares every answer.
//!
//! | file | noun |
//! |---|---|
//! | `mod.rs` | one operation after the other, on both |
//! | `draw.rs` | the operations, drawn from a seed, and their answers |
//! | `etcd.rs` | etcd's side, over its JSON gateway |
//!
//! These must be equal: revisions, versions, previous values, the keys of a read and their order, and the branch that a
//! transaction takes. `docs/keys.md` lists where the two differ by design. This program expects those differences.

mod draw;
mod etcd;

use std::path::PathBuf;

use sequor_client::{
    Client, Config, Keys, Kv, KvError, Step, Transaction,
    protocol::{Refusal, Selection, StepResult},
};

use self::{
    draw::{Answer, Draw, Operation},
    etcd::Etcd,
};
use sequor_cli_common::{exit::{Exit, Failure}, terminal::output};

#[derive(Debug, clap::Args)]
pub(crate) struct SamenessArgs {
    /// Address of an empty etcd: host:port.
    #[arg(long)]
    etcd: String,
    /// Context file of a sequor cluster without keys.
    #[arg(long)]
    context: PathBuf,
    /// Number of operations.
    #[arg(long, default_value = "10000")]
    operations: u64,
    /// Seed of the random operations.
    #[arg(long, default_value = "1")]
    seed: u64,
}

pub(crate) async fn run(args: &SamenessArgs) -> Result<(), Failure> {
    let seen = compare(args).await?;
    output::print(&format!("{} operations were answered in the same way: {seen}\n", args.operations))
}

async fn compare(cli: &SamenessArgs) -> Result<String, Failure> {
    let config = Config::load(&cli.context)?;
    let client = Client::connect(&config).await?;
    let (kv, etcd) = (client.kv(), Etcd::new(&cli.etcd));
    let mut draw = Draw::new(cli.seed);
    let (mut reads, mut done, mut unmet, mut refused) = (0, 0, 0, 0);
    for number in 0..cli.operations {
        let operation = draw.next();
        let theirs = etcd.ask(&operation)?;
        let ours = ask(&kv, &operation).await?;
        // etcd refuses a repeated compaction. sequor accepts it.
        let is_meant = (&theirs, &ours) == (&Answer::Compacted, &Answer::Forgotten);
        if theirs != ours && !is_meant {
            return Err(Exit::Error.because(format!(
                "operation {number} is answered differently:\n{operation:#?}\netcd:   {theirs:#?}\nsequor: {ours:#?}"
            )));
        }
        match &ours {
            Answer::Read { .. } => reads += 1,
            Answer::Done { conditions_held: true, .. } => done += 1,
            Answer::Done { .. } => unmet += 1,
            _ => refused += 1,
        }
        draw.hear(&ours);
    }
    // If a deleted interval has no end, etcd does not notice that the transaction writes a key twice.
    let twice = Operation::Transact {
        when: Vec::new(),
        then: vec![Step::delete(Keys::all()), Step::put("a", "1")],
        otherwise: Vec::new(),
    };
    let (theirs, ours) = (etcd.ask(&twice)?, ask(&kv, &twice).await?);
    assert!(matches!((&theirs, &ours), (Answer::Done { .. }, Answer::KeyTwice)), "{theirs:?}, {ours:?}");
    client.close().await;
    Ok(format!(
        "{reads} reads, {done} transactions whose conditions held, {unmet} whose conditions did not, {refused} refusals \
         and compactions"
    ))
}

/// etcd says that keys are left, and not which.
fn without_rest(result: StepResult) -> StepResult {
    match result {
        StepResult::Got(got) => StepResult::Got(Selection { rest: got.rest.map(|_| Keys::all()), ..got }),
        other => other,
    }
}

/// What sequor says.
async fn ask(kv: &Kv, operation: &Operation) -> Result<Answer, KvError> {
    let answer = match operation {
        Operation::Read(query) => kv.range(query.clone()).await.map(|read| Answer::Read {
            items: read.selection.items,
            more: read.selection.rest.is_some(),
            revision: read.revision,
        }),
        Operation::Transact { when, then, otherwise } => {
            let mut transaction = when.iter().cloned().fold(Transaction::new(), Transaction::when);
            transaction = then.iter().cloned().fold(transaction, Transaction::then);
            transaction = otherwise.iter().cloned().fold(transaction, Transaction::otherwise);
            kv.transact(transaction).await.map(|done| Answer::Done {
                conditions_held: done.unmet.is_none(),
                results: done.results.into_iter().map(without_rest).collect(),
                revision: done.revision,
            })
        }
        Operation::Compact(revision) => kv.compact(*revision).await.map(|_| Answer::Forgotten),
    };
    answer.or_else(|error| refused(&error).ok_or(error))
}

/// What a refusal means.
fn refused(error: &KvError) -> Option<Answer> {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        match error.downcast_ref::<Refusal>() {
            Some(Refusal::Compacted { .. }) => return Some(Answer::Compacted),
            Some(Refusal::FutureRevision { .. }) => return Some(Answer::Future),
            Some(Refusal::KeyTwice { .. }) => return Some(Answer::KeyTwice),
            _ => cause = error.source(),
        }
    }
    None
}

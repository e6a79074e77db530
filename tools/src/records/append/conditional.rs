//! `sequor append --expect-end N`: the whole input at once, if the log ends where it is expected to.

use tokio::io::AsyncBufRead;

use sequor_client::{
    Client, Compare, Relation, Transaction,
    protocol::{Offset, limits::KV_BYTES_MAX},
};

use sequor_cli_common::{exit::{Context as _, Exit, Failure}, terminal::waiting::{self, Told}};
use crate::records::pieces::Pieces;

/// Appends all pieces, or none.
///
/// # Errors
/// If the log ends elsewhere, or the input does not fit one transaction.
pub(crate) async fn append<R: AsyncBufRead + Unpin>(
    client: Client,
    pieces: &mut Pieces<R>,
    expected: Offset,
) -> Result<(), Failure> {
    let (mut transaction, timestamp) =
        (Transaction::new().when(Compare::End(Relation::Equal, expected)), client.wall_clock_ms());
    while let Some(piece) = pieces.next().await.context(|| "nothing was written".to_owned())? {
        transaction = transaction.append(&piece.with_timestamp(timestamp)).map_err(|_too_long| {
            Exit::Error.because(format!(
                "nothing was written: with --expect-end the whole input has to fit {KV_BYTES_MAX} bytes"
            ))
        })?;
    }
    let kv = client.kv();
    let writing = async { Ok(kv.transact(transaction).await?) };
    let done = waiting::during(&client, Told::Person, writing).await?;
    client.close().await;
    match done.unmet {
        None => Ok(()),
        Some(_) => Err(Exit::Precondition
            .because(format!("nothing was written: the log ends at offset {}, not at {expected}", done.end))),
    }
}

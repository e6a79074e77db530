//! Describes staged transactions.

use sequor_client::{TransactionError, TransactionInfo, TransactionOwner, stored::ReservedKey};

/// Returns the kind and the name of a transaction's owner. The name may have control characters.
pub fn describe_owner(transaction: &TransactionInfo) -> String {
    match (&transaction.owner, &transaction.producer_name) {
        (TransactionOwner::Producer(_), Some(name)) => format!("producer {name}"),
        (TransactionOwner::Producer(id), None) => format!("producer #{id}"),
        (TransactionOwner::Key(key), _) => match ReservedKey::parse(key) {
            Some(ReservedKey { namespace, name, .. }) => format!("{namespace} {name}"),
            None => format!("key {}", String::from_utf8_lossy(key)),
        },
    }
}

/// Returns `open`, or why the transaction has failed.
pub fn state_name(failure: Option<TransactionError>) -> &'static str {
    match failure {
        None => "open",
        Some(TransactionError::Expired { .. }) => "expired",
        Some(TransactionError::TooLarge { .. } | TransactionError::TooManyRuns) => "too large",
        Some(_) => "aborted",
    }
}

//! Reserved keys and versioned values, for features and extensions that keep their state in the cluster.
//!
//! An extension needs no change to the brokers. It declares a [`Namespace`], which gives it keys, internal locks and
//! the ACL rule `NAMESPACE NAME`. It reports its state to `sequor check` and the metrics through [`health`].
//! `docs/stored-values.md` specifies the keys and values.
//!
//! ```no_run
//! use sequor_client::stored::{KeyKind, Namespace, StoredValue};
//!
//! const INVOICE: KeyKind = Namespace::new("example.billing").kind("invoice");
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Invoice {
//!     cents: u64,
//! }
//!
//! impl StoredValue for Invoice {
//!     const FORMAT: u8 = 1;
//! }
//!
//! # async fn example(client: sequor_client::Client) -> Result<(), sequor_client::KvError> {
//! // The ACL rule `example.billing eu` allows both requests.
//! client.kv().put(INVOICE.key_with_suffix("eu", "7"), Invoice { cents: 950 }.encode()).await?;
//! if let Some(item) = client.kv().get(INVOICE.key_with_suffix("eu", "7")).await? {
//!     println!("{} cents", Invoice::decode(&item)?.cents);
//! }
//! # Ok(())
//! # }
//! ```

mod golden;
pub mod groups;
pub mod health;
pub(crate) mod ids;
mod listing;
pub(crate) mod locks;
mod verify;

pub use golden::GoldenSamples;
pub use listing::Listing;
pub use verify::{STORED_TYPES, find_undecodable_values};

#[doc(inline)]
pub use crate::protocol::stored::{
    Counter, DecodeError, DecodeErrorKind, KeyKind, Namespace, ReservedKey, StoredReservation, StoredType,
    StoredValue, is_valid_object_name, kinds,
};

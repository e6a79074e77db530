//! What a cluster stores about change data capture (CDC): the progress of each capture, and its tables.

mod cdc_state;
mod cdc_table;
mod health;
mod keys;

pub use self::{
    cdc_state::{
        BackfillProgress, CdcGap, CdcSource, CdcState, CdcStatus, ExclusionAlias, LastCapturedTransaction,
        SourceWalPosition,
    },
    cdc_table::{CdcColumn, CdcSchema, CdcTable},
    health::CdcProgress,
    keys::{NAMESPACE, STORED_TYPES},
};

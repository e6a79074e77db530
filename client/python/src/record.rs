//! Conversions of keys, values and records from and to Python.

use std::time::Duration;

use bytes::Bytes;
use pyo3::{
    exceptions::{PyTypeError, PyValueError},
    intern,
    prelude::*,
    types::{PyBytes, PyString},
};
use sequor_client::{Header, KeyValue, Record, TailRecord};

/// A `str` (encoded as UTF-8) or `bytes` argument.
pub(crate) struct BytesArg(pub(crate) Bytes);

impl FromPyObject<'_, '_> for BytesArg {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Self(Bytes::copy_from_slice(text.to_str()?.as_bytes())));
        }
        match object.cast::<PyBytes>() {
            Ok(bytes) => Ok(Self(Bytes::copy_from_slice(bytes.as_bytes()))),
            Err(_) => Err(PyTypeError::new_err(format!(
                "expected str or bytes, not {}: encode it, as with json.dumps",
                object.get_type().name()?
            ))),
        }
    }
}

/// A record argument: a plain value or a `pysequor.Record`.
pub(crate) struct RecordArg(pub(crate) Record);

impl FromPyObject<'_, '_> for RecordArg {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let py = object.py();
        if object.is_instance_of::<PyBytes>()
            || object.is_instance_of::<PyString>()
            || !object.hasattr(intern!(py, "headers"))?
        {
            return Ok(Self(Record::new(object.extract::<BytesArg>()?.0)));
        }

        let data =
            |name| Ok::<_, PyErr>(object.getattr(name)?.extract::<Option<BytesArg>>()?.map(|data| data.0));
        let headers: Vec<(BytesArg, Option<BytesArg>)> = object.getattr(intern!(py, "headers"))?.extract()?;
        let headers = headers
            .into_iter()
            .map(|(name, value)| Header { name: name.0, value: value.map(|value| value.0) })
            .collect();

        // A record that was read loses its topic, so that a consumer does not append to its own input by mistake.
        let topic: Option<String> = match object.getattr_opt(intern!(py, "topic"))? {
            Some(topic) if !object.hasattr(intern!(py, "offset"))? => topic.extract()?,
            _ => None,
        };
        Ok(Self(Record {
            topic: topic.map(Into::into),
            timestamp: 0,
            key: data(intern!(py, "key"))?,
            headers,
            value: data(intern!(py, "value"))?,
        }))
    }
}

/// A duration argument: a number of seconds, or a `timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        /// An upper bound that keeps `Instant` arithmetic from overflowing.
        const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

        let total_seconds = intern!(object.py(), "total_seconds");
        let seconds: f64 = if object.hasattr(total_seconds)? {
            object.call_method0(total_seconds)?.extract()?
        } else {
            object.extract()?
        };

        match seconds {
            seconds if seconds >= 0. => {
                Ok(Self(Duration::try_from_secs_f64(seconds).unwrap_or(CENTURY).min(CENTURY)))
            }
            seconds => {
                Err(PyValueError::new_err(format!("a duration must be at least 0 seconds, not {seconds}")))
            }
        }
    }
}

/// The fields of a `pysequor.Item`: key, value, revision.
pub(crate) type KvItemTuple = (Bytes, Bytes, u64);

pub(crate) fn to_item_tuple(found: KeyValue) -> KvItemTuple {
    (found.key, found.value.unwrap_or_default(), found.modified.0)
}

/// The fields of a `pysequor.TailRecord`: value, key, headers, offset, producer, timestamp, topic, log offset.
pub(crate) type TailRecordTuple =
    (Option<Bytes>, Option<Bytes>, Vec<(Bytes, Option<Bytes>)>, u64, String, i64, Option<String>, u64);

pub(crate) fn to_record_tuple(record: TailRecord) -> TailRecordTuple {
    let log_offset = record.log_offset().0;
    let topic = record.topic.map(|topic| topic.name.to_string());
    let headers = record.headers.into_iter().map(|header| (header.name, header.value)).collect();
    (
        record.value,
        record.key,
        headers,
        record.offset.0,
        record.producer.to_string(),
        record.timestamp,
        topic,
        log_offset,
    )
}

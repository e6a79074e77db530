//! The library that a client names in `ApiVersions` (KIP-511).

use kafka_protocol::messages::ApiVersionsRequest;

/// The name and the version of a client's library. Both are empty before version 3 of the request.
#[derive(Debug)]
pub(super) struct ClientSoftware {
    name: String,
    version: String,
}

impl ClientSoftware {
    /// Keeps at most 100 characters of each field.
    pub(super) fn from_request(request: &ApiVersionsRequest) -> Self {
        Self {
            name: format!("{:.100}", request.client_software_name.as_str()),
            version: format!("{:.100}", request.client_software_version.as_str()),
        }
    }

    /// Returns whether the client is librdkafka 2 or later. A binding sends its own name, and either librdkafka's
    /// version or one that ends with it.
    pub(super) fn is_librdkafka_2_or_later(&self) -> bool {
        let version = match self.version.rsplit_once("rdkafka-") {
            Some((_, version)) => version,
            None if self.name == "librdkafka" || self.name.starts_with("confluent-kafka-") => &self.version,
            None => return false,
        };
        let major = version.trim_start_matches('v').split('.').next().and_then(|it| it.parse().ok());
        major >= Some(2_u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn librdkafka_is_recognized_through_its_bindings() {
        for (name, version, expected) in [
            ("librdkafka", "2.0.2", true),
            ("librdkafka", "v2.12.1-devel", true),
            ("confluent-kafka-python", "2.16.2-rdkafka-2.16.0", true),
            ("confluent-kafka-go", "2.3.0", true),
            ("binding", "3.0.0-librdkafka-1.9.2", false),
            ("librdkafka", "1.9.2", false),
            ("apache-kafka-java", "4.4.0", false),
            ("", "", false),
        ] {
            let software = ClientSoftware { name: name.into(), version: version.into() };
            assert_eq!(software.is_librdkafka_2_or_later(), expected, "{software:?}");
        }
    }
}

//! Derives a user from a client certificate that the TLS handshake has verified.

use std::sync::Arc;

use super::{AuthenticationError, ExternalUser};

/// The identity in a verified client certificate. See
/// [`Network::client_certificate`](crate::Network::client_certificate).
#[derive(Clone, Debug)]
pub struct ClientCertificate(Arc<Result<ExternalUser, AuthenticationError>>);

impl ClientCertificate {
    #[cfg(feature = "tls")]
    pub(crate) fn new(der: &[u8]) -> Self {
        Self(Arc::new(parse(der)))
    }

    pub(in crate::security) fn user(&self) -> Result<ExternalUser, AuthenticationError> {
        let user = Result::clone(&self.0)?;
        // An HTTP connection logs in with every request, and can outlive its certificate.
        match user.validity {
            super::Validity::Until { time, reason } if time <= std::time::SystemTime::now() => {
                Err(AuthenticationError::Rejected(reason))
            }
            super::Validity::Until { .. } => Ok(user),
            #[cfg(feature = "ldap")]
            super::Validity::Listed(_) => Ok(user),
        }
    }
}

/// Takes the name from the subject's common name, or else from the first URI, DNS name or email
/// address among the alternative names. The groups are the subject's organizational units.
#[cfg(feature = "tls")]
fn parse(der: &[u8]) -> Result<ExternalUser, AuthenticationError> {
    use std::time::{Duration, SystemTime};

    use x509_parser::extensions::GeneralName;

    const UNNAMED: AuthenticationError = AuthenticationError::Rejected(
        "the client certificate names no user: expected one common name, or a subject alternative name",
    );

    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|_| UNNAMED)?;
    let common_names: Vec<_> = certificate.subject().iter_common_name().collect();
    let name = match (&common_names[..], certificate.subject_alternative_name()) {
        ([name], _) => name.as_str().ok(),
        ([], Ok(Some(names))) => names
            .value
            .general_names
            .iter()
            .find_map(|name| match name {
                GeneralName::URI(name)
                | GeneralName::DNSName(name)
                | GeneralName::RFC822Name(name) => Some(*name),
                _ => None,
            }),
        _ => None,
    };
    let units = certificate.subject().iter_organizational_unit();
    let groups: Vec<_> = units.filter_map(|unit| unit.as_str().ok()).collect();
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or_default();
    let validity = super::Validity::Until {
        time: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
        reason: "the client certificate has expired",
    };
    ExternalUser::new(
        super::CERTIFICATE_PREFIX,
        name.ok_or(UNNAMED)?,
        &groups,
        validity,
    )
}

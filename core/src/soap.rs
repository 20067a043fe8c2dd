//! Reads and writes the envelopes and faults of SOAP 1.1 and 1.2.

use crate::xml::{self, Element, escape};

/// A version of SOAP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// SOAP 1.1.
    #[default]
    V11,
    /// SOAP 1.2.
    V12,
}

/// The class of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultCode {
    /// The document is not an envelope of a known version.
    VersionMismatch,
    /// The receiver does not implement a mandatory header.
    MustUnderstand,
    /// The request is invalid. SOAP 1.1 calls this `Client`.
    Sender,
    /// The receiver has failed. SOAP 1.1 calls this `Server`.
    Receiver,
}

/// A SOAP fault.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The class of the fault.
    pub code: FaultCode,
    /// The explanation, as plain text.
    pub reason: String,
    /// The content of the detail element, as XML. May be empty.
    pub detail: String,
}

impl Fault {
    /// Creates a fault without details.
    #[must_use]
    pub fn new(code: FaultCode, reason: impl std::fmt::Display) -> Self {
        Self {
            code,
            reason: reason.to_string(),
            detail: String::new(),
        }
    }
}

impl Version {
    /// Returns the namespace of the envelope.
    #[must_use]
    pub fn namespace(self) -> &'static str {
        match self {
            Self::V11 => "http://schemas.xmlsoap.org/soap/envelope/",
            Self::V12 => "http://www.w3.org/2003/05/soap-envelope",
        }
    }

    /// Returns the media type of an envelope in UTF-8.
    #[must_use]
    pub fn content_type(self) -> &'static str {
        match self {
            Self::V11 => "text/xml; charset=utf-8",
            Self::V12 => "application/soap+xml; charset=utf-8",
        }
    }

    /// Writes an envelope around `headers` and `body`, which are both XML. `headers` may be empty.
    #[must_use]
    pub fn envelope(self, headers: &str, body: &str) -> String {
        let header = if headers.is_empty() {
            String::new()
        } else {
            format!("<soap:Header>{headers}</soap:Header>")
        };
        let namespace = self.namespace();
        format!(
            "<soap:Envelope xmlns:soap=\"{namespace}\">{header}<soap:Body>{body}</soap:Body></soap:Envelope>"
        )
    }

    /// Writes an envelope that contains `fault`.
    #[must_use]
    pub fn fault(self, fault: &Fault) -> String {
        let code = match (fault.code, self) {
            (FaultCode::VersionMismatch, _) => "VersionMismatch",
            (FaultCode::MustUnderstand, _) => "MustUnderstand",
            (FaultCode::Sender, Self::V11) => "Client",
            (FaultCode::Sender, Self::V12) => "Sender",
            (FaultCode::Receiver, Self::V11) => "Server",
            (FaultCode::Receiver, Self::V12) => "Receiver",
        };

        let reason = escape(&fault.reason);
        let (mut content, detail) = match self {
            Self::V11 => (
                format!("<faultcode>soap:{code}</faultcode><faultstring>{reason}</faultstring>"),
                "detail",
            ),
            Self::V12 => (
                format!(
                    "<soap:Code><soap:Value>soap:{code}</soap:Value></soap:Code>\
                     <soap:Reason><soap:Text xml:lang=\"en\">{reason}</soap:Text></soap:Reason>"
                ),
                "soap:Detail",
            ),
        };
        if !fault.detail.is_empty() {
            content += &format!("<{detail}>{}</{detail}>", fault.detail);
        }

        self.envelope("", &format!("<soap:Fault>{content}</soap:Fault>"))
    }
}

/// A parsed envelope.
#[derive(Debug)]
pub struct Envelope<'a> {
    /// The version that the envelope's namespace selects.
    pub version: Version,
    root: Element<'a>,
}

impl<'a> Envelope<'a> {
    /// Parses an envelope in UTF-8, and keeps `levels` levels of the elements inside its header and
    /// its body.
    ///
    /// # Errors
    /// Returns the fault for the sender if `document` is not an envelope.
    pub fn parse(document: &'a [u8], levels: usize) -> Result<Self, Fault> {
        let document = str::from_utf8(document)
            .map_err(|_| Fault::new(FaultCode::Sender, "the envelope is not encoded in UTF-8"))?;
        let root = xml::parse(document, levels + 2)
            .map_err(|error| Fault::new(FaultCode::Sender, error))?;
        match [Version::V11, Version::V12]
            .into_iter()
            .find(|it| root.is(it.namespace(), "Envelope"))
        {
            Some(version) => Ok(Self { version, root }),
            None => Err(Fault::new(
                FaultCode::VersionMismatch,
                "the document is not a SOAP 1.1 or 1.2 envelope",
            )),
        }
    }

    /// Returns the header blocks.
    #[must_use]
    pub fn headers(&self) -> &[Element<'a>] {
        match self.root.child(self.version.namespace(), "Header") {
            Some(header) => &header.children,
            None => &[],
        }
    }

    /// Returns the element in the body, if any. `understood` lists the namespaces of the headers
    /// that the caller implements.
    ///
    /// # Errors
    /// Returns the fault for the sender if a mandatory header is not understood, or if the body is
    /// missing or has several elements.
    pub fn payload(&self, understood: &[&str]) -> Result<Option<&Element<'a>>, Fault> {
        let soap = self.version.namespace();
        for header in self.headers() {
            let role = header
                .attribute(soap, "actor")
                .or_else(|| header.attribute(soap, "role"));
            let is_for_receiver = role.is_none_or(|role| {
                role.is_empty()
                    || role.ends_with("/next")
                    || role.ends_with("/role/ultimateReceiver")
            });
            let is_mandatory = matches!(
                header.attribute(soap, "mustUnderstand").map(str::trim),
                Some("1" | "true")
            );
            if is_for_receiver && is_mandatory && !understood.contains(&&*header.namespace) {
                let reason = format!("header `{:.100}` is not supported", header.name);
                return Err(Fault::new(FaultCode::MustUnderstand, reason));
            }
        }

        match self
            .root
            .child(soap, "Body")
            .map(|body| body.children.as_slice())
        {
            None => Err(Fault::new(FaultCode::Sender, "the envelope has no body")),
            Some([]) => Ok(None),
            Some([payload]) => Ok(Some(payload)),
            Some(_) => Err(Fault::new(
                FaultCode::Sender,
                "the body has several elements; use the literal style instead of SOAP encoding",
            )),
        }
    }
}

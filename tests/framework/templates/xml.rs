//! The XML that the `xml` and `soap` converters write, and the documents that they read.

use std::collections::BTreeMap;
use std::fmt::Debug;

use corriere_core::soap::Version;
use corriere_core::{Message, Properties};
use corriere_templates::{MessageConverter, SoapConverter, XmlConverter};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

const XML: &dyn MessageConverter = &XmlConverter;
const SOAP: &dyn MessageConverter = &SoapConverter::SOAP_11;
const XSI: &str = "xmlns:i='http://www.w3.org/2001/XMLSchema-instance'";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Order {
    #[serde(rename = "@id")]
    id: u32,
    #[serde(rename = "@rank")]
    rank: Option<u8>,
    note: Option<String>,
    count: Option<u32>,
    gift: Option<Price>,
    line: Vec<String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Price {
    #[serde(rename = "@currency")]
    currency: String,
    #[serde(rename = "$text")]
    amount: f64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    id: u32,
}

/// A document whose only field is `field`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct One<T> {
    field: T,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Text<T> {
    #[serde(rename = "$text")]
    text: T,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Attribute<T> {
    #[serde(rename = "@value")]
    value: T,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Content<T> {
    #[serde(rename = "$value")]
    content: T,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Part {
    Break,
    Bold(Option<String>),
    Span(u8, u8),
    Link {
        #[serde(rename = "@to")]
        to: String,
    },
    #[serde(rename = "$text")]
    Plain(String),
}

fn price() -> Price {
    Price {
        currency: "EUR".into(),
        amount: 2.5,
    }
}

fn read<T: DeserializeOwned>(document: &str) -> T {
    XML.decode(&Message::from_text(document)).unwrap()
}

fn error<T: DeserializeOwned + Debug>(converter: &dyn MessageConverter, document: &str) -> String {
    let result = converter.decode::<T>(&Message::from_text(document));
    result.unwrap_err().to_string()
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Internal<T> {
    Only(T),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Only(T),
}

/// Asserts that `value` arrives equal, and returns its XML, which is well-formed.
#[track_caller]
fn round_trip<T: Serialize + DeserializeOwned + Debug>(value: &T) -> String {
    let message = XML.encode(value).unwrap();
    let document = message.as_text().unwrap().unwrap().to_owned();
    corriere_core::xml::parse(&document, 1).expect(&document);
    for (converter, message) in [(XML, message), (SOAP, SOAP.encode(value).unwrap())] {
        let arrived: T = converter.decode(&message).expect(&document);
        assert_eq!(format!("{arrived:?}"), format!("{value:?}"), "{document}");
    }
    document
}

#[test]
fn ordinary_values_are_plain_xml() {
    let order = Order {
        id: 7,
        rank: Some(1),
        note: Some("a & b\r".into()),
        count: Some(3),
        gift: Some(price()),
        line: vec!["tea".into(), String::new()],
    };
    assert_eq!(
        round_trip(&order),
        "<Order id=\"7\" rank=\"1\"><note>a &amp; b&#13;</note><count>3</count>\
         <gift currency=\"EUR\">2.5</gift><line>tea</line><line/></Order>"
    );
    let content = vec![
        Part::Plain("a ".into()),
        Part::Bold(Some("b".into())),
        Part::Break,
        Part::Link { to: "c".into() },
    ];
    assert_eq!(
        round_trip(&Content { content }),
        "<Content>a <!--serde:variant $text--><!--serde:variant--><Bold>b</Bold>\
         <!--serde:unit-variant--><Break/><!--serde:variant--><Link to=\"c\"/>\
         <!--serde:values--></Content>"
    );
}

#[test]
fn none_and_empty_list_have_no_element() {
    assert_eq!(
        round_trip(&Order::default()),
        "<Order id=\"0\"><!--serde:none @rank--><!--serde:none note--><!--serde:none count-->\
         <!--serde:none gift--><!--serde:empty line--></Order>"
    );
}

#[test]
fn messages_of_the_previous_release_are_read() {
    // That release wrote `None` and an empty string alike, and read both as an empty string.
    let expected = Order {
        note: Some(String::new()),
        ..Order::default()
    };
    let old = r#"<Order id="0" rank=""><note/><count/><gift/></Order>"#;
    assert_eq!(read::<Order>(old), expected);
    let envelope = Message::from_bytes(Version::V11.envelope("", old));
    assert_eq!(SOAP.decode::<Order>(&envelope).unwrap(), expected);

    assert_eq!(read::<Text<String>>("<Text>a\u{1}</Text>").text, "a\u{1}");
    assert_eq!(
        read::<Part>("<Span>1</Span><Span>2</Span>"),
        Part::Span(1, 2)
    );
    assert_eq!(read::<Part>("a"), Part::Plain("a".into()));
    let mixed: Content<Vec<Part>> = read("<Content>a<Break/></Content>");
    assert_eq!(mixed.content, [Part::Plain("a".into()), Part::Break]);
    assert_eq!(read::<Option<Change>>(""), None);
    let pair: One<(f64, f64)> = read("<One><field>1</field><field>-inf</field></One>");
    assert_eq!(pair.field, (1.0, f64::NEG_INFINITY));
    let flat: One<Flat<Attribute<String>>> = read(r#"<One><field value="7"/></One>"#);
    assert_eq!(flat.field.inner.value, "7");
    let flat: One<Flat<One<Text<String>>>> = read("<One><field><field>a</field></field></One>");
    assert_eq!(flat.field.inner.field.text, "a");
}

#[test]
fn documents_of_other_platforms_are_read() {
    let document = format!(
        "<?xml version='1.0' encoding='utf-16'?>\r\n<?style a?><!-- a -->\
         <o:order xmlns:o='urn:o' {XSI} o:id=' 7 '>&#13;\n <o:note i:nil='true'/>\n\
         <o:count i:type='int'>\n +3 </o:count><new><a/>b</new>\n\
         <line>a<!-- b -->\r\n<![CDATA[<]]></line>\n <line i:nil='1'/>\n</o:order>\n"
    );
    let expected = Order {
        id: 7,
        count: Some(3),
        line: vec!["a\n<".into(), String::new()],
        ..Order::default()
    };
    assert_eq!(read::<Order>(&document), expected);
    assert_eq!(read::<Order>("<order id='0'/>"), Order::default());
    assert_eq!(read::<Text<String>>("<text/>").text, "");
    let rows: One<Vec<Vec<u8>>> = read("<a><field>1 2</field><field/></a>");
    assert_eq!(rows.field, [vec![1, 2], vec![]]);
    let flat: Flat<Change> = read("<a>\n <id>7</id>\n</a>");
    assert_eq!(flat.inner, Change { id: 7 });
    let flat: Flat<One<String>> = read("<a><field>7</field></a>");
    assert_eq!(flat.inner.field, "7");
}

#[test]
fn string_of_digits_without_marks_is_not_lost_where_serde_hides_the_mismatch() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(untagged)]
    enum Party {
        Company(Attribute<String>),
        Person {},
    }
    let document = r#"<Flat value="50667"/>"#;
    let zip = || Attribute {
        value: "50667".to_owned(),
    };
    assert_eq!(read::<Flat<Option<_>>>(document).inner, Some(zip()));
    assert_eq!(read::<Party>(document), Party::Company(zip()));
    round_trip(&Flat {
        inner: Some(Attribute { value: 50_667 }),
    });
}

#[test]
fn another_document_is_not_read_as_a_struct_of_empty_lists() {
    assert_eq!(read::<One<Vec<u8>>>("<one/>").field, Vec::<u8>::new());
    let error = error::<One<Vec<u8>>>(XML, "<Invoice><total>1</total></Invoice>");
    assert!(error.contains("missing field `field`"), "{error}");
}

#[test]
fn flattened_attribute_keeps_a_prefix_that_is_declared_later() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Typed {
        #[serde(rename = "@x:type")]
        name: String,
        #[serde(rename = "@xmlns:x")]
        namespace: String,
    }
    let inner = Typed {
        name: "Rush".into(),
        namespace: "urn:x".into(),
    };
    assert!(round_trip(&Flat { inner }).contains(" x:type=\"Rush\""));
}

#[test]
fn prefixed_fields_arrive_inside_tagged_and_untagged_enums() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Prefixed {
        #[serde(rename = "@xmlns:x")]
        namespace: String,
        #[serde(rename = "@x:size")]
        size: Option<u8>,
        #[serde(rename = "x:lines")]
        lines: Vec<u8>,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct ReadByLocalName {
        #[serde(rename = "@xmlns:x")]
        namespace: String,
        #[serde(rename(serialize = "x:size", deserialize = "size"))]
        size: Option<u8>,
    }

    let prefixed = || Prefixed {
        namespace: "urn:x".into(),
        size: Some(7),
        lines: vec![1, 2],
    };
    round_trip(&Internal::Only(prefixed()));
    round_trip(&One {
        field: Untagged::Only(prefixed()),
    });
    round_trip(&Internal::Only(ReadByLocalName {
        namespace: "urn:x".into(),
        size: Some(7),
    }));
}

#[test]
fn prefixed_fields_arrive_in_buffered_types_although_all_are_optional() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Optional {
        #[serde(rename = "@xmlns:x")]
        namespace: String,
        #[serde(rename = "@x:size")]
        size: Option<u8>,
        #[serde(rename = "x:note")]
        note: Option<String>,
    }
    /// Its second variant hides every error of the first.
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Lax {
        Known(Optional),
        Other(serde_json::Value),
    }

    let optional = || Optional {
        namespace: "urn:x".into(),
        size: Some(7),
        note: Some("fragile".into()),
    };
    round_trip(&Internal::Only(optional()));
    round_trip(&One {
        field: Lax::Known(optional()),
    });
    let inner = One { field: optional() };
    round_trip(&Flat { inner });
}

#[test]
fn attributes_text_and_content_arrive_equal() {
    for text in [None, Some(""), Some(" "), Some("\r\n\t'\""), Some("7")] {
        let text = || text.map(str::to_owned);
        round_trip(&Text { text: text() });
        round_trip(&Attribute { value: text() });
        round_trip(&Content { content: text() });
        round_trip(&Part::Bold(text()));
        let content = Some(Part::Bold(text()));
        round_trip(&Content { content });
        let content = vec![Part::Bold(text()), Part::Span(1, 2)];
        round_trip(&Content { content });
        let inner = Attribute { value: text() };
        round_trip(&Flat { inner });
        let field = Text { text: text() };
        round_trip(&Flat {
            inner: One { field },
        });
    }
    for list in [&[][..], &[1_u8], &[1, 2]] {
        let list = || list.to_vec();
        round_trip(&Text { text: list() });
        let content: Vec<_> = list().iter().map(|_| price()).collect();
        round_trip(&Content { content });
        let inner = Attribute { value: list() };
        round_trip(&Flat { inner });
    }
    round_trip(&Part::Span(1, 2));
    round_trip(&One { field: Some(()) });
}

/// Sends `value` as it is, and in each place where serde buffers it before it knows the type.
#[track_caller]
fn round_trip_buffered<T: Serialize + DeserializeOwned + Debug>(value: impl Fn() -> T) {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "@kind", content = "$value")]
    enum Adjacent<T> {
        Only { field: T },
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Between<T> {
        before: u8,
        #[serde(flatten)]
        inner: T,
        after: u8,
    }

    round_trip(&value());
    round_trip(&Internal::Only(value()));
    round_trip(&Untagged::Only(value()));
    round_trip(&Adjacent::Only { field: value() });
    round_trip(&Between {
        before: 1,
        inner: value(),
        after: 2,
    });
}

#[test]
fn attributes_text_and_content_arrive_equal_where_serde_buffers_them() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Words {
        #[serde(rename = "$text")]
        Text(Option<Vec<u8>>),
        List(Vec<Option<u8>>),
    }
    #[derive(Debug, Serialize, Deserialize)]
    enum Blank {
        #[serde(rename = "$text")]
        Text,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Page<T> {
        #[serde(rename = "$value")]
        content: T,
        #[serde(flatten)]
        rest: One<u8>,
    }
    fn as_content<T: Serialize + DeserializeOwned + Debug>(value: impl Fn() -> T) {
        round_trip_buffered(|| Content { content: value() });
        round_trip(&Page {
            content: value(),
            rest: One { field: 1 },
        });
    }

    for text in [None, Some(""), Some(" "), Some(" & "), Some("7")] {
        let text = || text.map(str::to_owned);
        let plain = || Part::Plain(text().unwrap_or_default());
        round_trip_buffered(|| Text { text: text() });
        round_trip_buffered(|| Attribute { value: text() });
        as_content(text);
        as_content(plain);
        as_content(|| Some(Part::Bold(text())));
        as_content(|| Some(vec![Part::Bold(text())]));
        as_content(|| vec![plain(), Part::Break, plain(), Part::Span(1, 2)]);
    }
    for list in [&[][..], &[1_u8], &[1, 2]] {
        let text = || Words::Text(Some(list.to_vec()));
        let gaps = || Words::List(list.iter().map(|it| it.checked_sub(2)).collect());
        round_trip_buffered(|| Text {
            text: list.to_vec(),
        });
        round_trip_buffered(|| Attribute {
            value: list.to_vec(),
        });
        as_content(|| list.iter().map(|_| price()).collect::<Vec<_>>());
        as_content(text);
        as_content(|| Some(gaps()));
        as_content(|| vec![text(), gaps(), Words::Text(None), gaps()]);
    }
    as_content(|| 7);
    as_content(price);
    as_content(|| Blank::Text);
    as_content(|| Part::Break);
    as_content(|| Part::Span(1, 2));
    as_content(|| Part::Link { to: "7".into() });
    as_content(|| Content { content: [true] });
}

#[test]
fn content_stays_apart_from_a_field_of_the_same_name() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Page {
        #[serde(rename = "$text")]
        title: Option<String>,
        #[serde(rename = "Bold")]
        keywords: Vec<String>,
        #[serde(rename = "$value")]
        content: Vec<Part>,
    }
    round_trip_buffered(|| Page {
        title: None,
        keywords: vec!["a".into()],
        content: vec![Part::Bold(Some("b".into())), Part::Plain("c".into())],
    });
}

#[test]
fn map_reads_content_by_the_names_of_its_elements() {
    let content = [Part::Bold(Some("a".into())), Part::Break];
    let map: BTreeMap<String, String> = read(&round_trip(&Content { content }));
    assert_eq!(Vec::from_iter(map.keys()), ["Bold", "Break"]);
}

#[test]
fn types_that_serde_reads_by_their_shape_arrive_equal() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Either {
        Number { id: u8 },
        Text { id: String },
        List { id: Vec<u8> },
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Defaults {
        #[serde(default = "some")]
        limit: Option<u8>,
        #[serde(rename = "x:y--z")]
        prefixed: Vec<u8>,
        #[serde(rename = "@xmlns:x")]
        namespace: String,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Any(serde_json::Value);
    fn some() -> Option<u8> {
        Some(9)
    }

    let field = vec![
        Either::Number { id: 7 },
        Either::Text { id: "7".into() },
        Either::List { id: vec![7] },
        Either::List { id: vec![] },
    ];
    round_trip(&One { field });
    for prefixed in [vec![], vec![1]] {
        round_trip(&Defaults {
            limit: None,
            prefixed,
            namespace: "urn:x".into(),
        });
    }

    let values = json!([
        null, true, "true", 1, 1.0, -0.0, "1", "", " ", [], [[]], [null], [1], {},
        {"": 1, "$value": [], "a b": null, "a:b": [2], "a_x0020_b": {}},
        {"@a": "1", "@b": 1, "@xmlns:p": "urn:p", "@c": null, "p:d": 1},
    ]);
    for value in values.as_array().unwrap().iter().chain([&values]) {
        round_trip(&One {
            field: value.clone(),
        });
        round_trip(&Any(value.clone()));
    }

    // With `arbitrary_precision`, these keep their spelling, and reach the converter as structs.
    for digits in ["7", "1.50", "1e21", "0.0000001", "100000000000000000000"] {
        let number: serde_json::Value = serde_json::from_str(digits).unwrap();
        let field = json!({"@a": number, "b": [number], "c": {"@d": 1, "$text": number}});
        round_trip(&Any(number));
        round_trip(&Flat {
            inner: One {
                field: field.clone(),
            },
        });
        round_trip(&One {
            field: field.clone(),
        });
        let message = XML.encode(&One { field }).unwrap();
        assert!(!message.text().unwrap().contains("serde_json"), "{digits}");
    }
}

#[test]
fn value_that_xml_cannot_hold_is_refused_with_its_field() {
    fn refusal(field: impl Serialize) -> String {
        XML.encode(&One { field }).unwrap_err().to_string()
    }
    let content = ["a", "b"];
    let deep = (0..200).fold(json!(1), |inner, _| json!({ "a": inner }));
    for (error, expected) in [
        (refusal("secret\0"), "at `field`: XML 1.0"),
        (refusal(Attribute { value: ["a b"] }), "`field.@value[0]`"),
        (refusal(Attribute { value: price() }), "`field.@value`"),
        (refusal(Content { content }), "`field.$value[1]`"),
        (refusal(deep), "more than 128 levels"),
    ] {
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
    assert!(XML.encode(&BTreeMap::from([("a", 1)])).is_err());
}

#[test]
fn error_says_what_is_wrong_and_where_but_quotes_no_value() {
    for (document, expected) in [
        (
            "<Change><id>7</id></Change>\n<Change><id>8</id></Change>",
            "content after the root element at line 2 column 1",
        ),
        (
            "<Change><id>7</id></Change>secret",
            "content after the root element at line 1 column 28",
        ),
        (
            "<Change>\n<id>&secret;</id></Change>",
            "unknown entity or character reference at line 2 column 5",
        ),
        (
            "<Change><id><secret></id></Change>",
            "does not match its start tag at line 1 column 21",
        ),
        ("<Change><id>7</id>", "no end tag at line 1 column 1"),
        (
            "<Change><id>secret</id></Change>",
            "at `id`: invalid type: string, expected u32 at line 1 column 9",
        ),
        ("<Change/>", "missing field `id`"),
    ] {
        let error = error::<Change>(XML, document);
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn recursive_type_cannot_read_one_element_forever() {
    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "only the end of the read matters")]
    enum Tree {
        A(Box<Tree>),
        B(Vec<Tree>),
    }
    assert!(XML.decode::<Tree>(&Message::from_text("<A/>")).is_err());
    read::<Tree>("<B><B/></B>");
    read::<Content<Vec<serde_json::Value>>>("<a><!--serde:empty b--></a>");
}

#[test]
fn soap_reads_only_one_whole_request_for_its_own_operation() {
    let change = "<s:Change xmlns:s='urn:shop'><id>7</id></s:Change>";
    let envelope = |body: &str| Version::V11.envelope("", body);
    let request = Message::from_text(envelope(change));
    assert_eq!(SOAP.decode::<Change>(&request).unwrap(), Change { id: 7 });

    let cancel = envelope("<CancelOrder xmlns='urn:shop'><id>7</id></CancelOrder>");
    let bodies = envelope(&format!("{change}</soap:Body><soap:Body>{change}"));
    for (error, expected) in [
        (
            error::<Change>(SOAP, &cancel),
            "the element is `CancelOrder`, but the type is `Change`",
        ),
        (error::<Option<Flat<Change>>>(SOAP, &cancel), "`Flat`"),
        (error::<Change>(SOAP, &bodies), "several bodies"),
        (
            error::<Change>(SOAP, &envelope(change).repeat(2)),
            "content after the root element at line 1",
        ),
    ] {
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn byte_order_mark_charset_and_declaration_decide_the_encoding() {
    let element = "<Text>Köln</Text>";
    for (converter, document, property) in [
        (XML, element.to_owned(), Properties::CONTENT_TYPE),
        (
            SOAP,
            Version::V11.envelope("", element),
            "SOAPJMS_contentType",
        ),
    ] {
        let latin = |text: &str| text.chars().map(|it| it as u8).collect::<Vec<_>>();
        let marked = format!("\u{feff}{document}");
        let utf16: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let declared = format!("<?xml version='1.0' encoding='ISO-8859-1'?>{document}");
        let mut labelled = Message::from_bytes(latin(&document));
        let error = converter.decode::<Text<String>>(&labelled).unwrap_err();
        assert!(error.to_string().contains("not valid UTF-8"), "{error}");
        labelled
            .set_property(property, "text/xml; charset=ISO-8859-1")
            .unwrap();

        for message in [
            Message::from_text(marked),
            Message::from_bytes(utf16),
            Message::from_bytes(latin(&declared)),
            labelled,
        ] {
            let city: Text<String> = converter.decode(&message).unwrap();
            assert_eq!(city.text, "Köln");
        }
    }
}

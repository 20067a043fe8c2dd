//! Tests that the order pipeline reads CSV files as spreadsheets save them.

use std::fs;

use crate::program::{Output, Program};

const ORDERS: &str = "\
order_id,order_date,shipped_date,company,contact_name,email,ship_name,ship_address,ship_city,\
ship_region,ship_postal_code,ship_country,freight,total
1,2026-03-04,2026-03-24,Café Nord,Zoë,zoe@nord.example,Nord,\"Quay 1\",Oslo,,0150,Norway,\
3.50,1330.00
";
const LINES: &str = "order_id,product,unit_price,quantity,discount\n1,Tea,7.00,200,0.05\n";

/// Runs the pipeline on both files, as `save` writes them.
fn run(save: fn(&str) -> Vec<u8>) -> Output {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("orders.csv"), save(ORDERS)).unwrap();
    fs::write(directory.path().join("lines.csv"), save(LINES)).unwrap();
    let arguments = "--json --outbox outbox --orders orders.csv --lines lines.csv";
    Program::start_in(directory, "order_pipeline", arguments.split(' ')).wait()
}

/// Returns the text of the only e-mail.
fn email(output: &Output) -> String {
    assert_eq!(output.code, Some(0), "{output:?}");
    let summary = output.json();
    assert_eq!((summary.emails, summary.dead_letters), (1, 0), "{output:?}");
    let files = output.files("outbox");
    let mail = mailparse::parse_mail(&files[0].1).unwrap();
    mail.subparts[0].get_body().unwrap()
}

#[test]
fn files_from_spreadsheets_give_the_same_email_as_clean_files() {
    let variants: [fn(&str) -> Vec<u8>; 6] = [
        |text| text.replace(',', " , ").into(),
        |text| {
            let (header, rows) = text.split_once('\n').unwrap();
            let header = header.to_uppercase().replace('_', " ");
            format!("Orders, March\n\n{header}\n{rows}").into()
        },
        |text| {
            let empty_row = ",".repeat(text.lines().next().unwrap().matches(',').count());
            format!("{text}{empty_row}\n \n{empty_row}\n").into()
        },
        |text| {
            let text = text.replace(',', ";").replace("1330.00", "1.330,00");
            let text = text.replace("3.50", "3,5").replace("0.05", "5%");
            text.replace("2026-03-04", "04.03.2026").into()
        },
        |text| {
            let text = text.replace("2026-03-04", "3/4/2026");
            text.replace("2026-03-24", "3/24/2026").into()
        },
        |text| {
            let text = format!("\u{feff}{}", text.replace(',', "\t"));
            text.encode_utf16().flat_map(u16::to_le_bytes).collect()
        },
    ];

    let expected = email(&run(|text| text.into()));
    for (index, variant) in variants.into_iter().enumerate() {
        assert_eq!(email(&run(variant)), expected, "variant {index}");
    }
}

#[test]
fn ambiguous_date_is_dead_lettered_with_both_meanings() {
    let output = run(|text| text.replace("2026-03-04", "03/04/2026").into());
    assert_eq!(output.json().dead_letters, 1);
    let cause = "`order_date` is `03/04/2026`, which can mean 2026-04-03 or 2026-03-04";
    assert!(output.stderr.contains(cause), "{output:?}");
}

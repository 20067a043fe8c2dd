//! Number formatting for tables and charts.

/// Formats a positive `value` with up to three significant digits and thousands separators.
pub(super) fn number(value: f64) -> String {
    match value {
        ..0.1 => format!("{value:.3}"),
        0.1..10.0 => format!("{value:.2}"),
        10.0..100.0 => format!("{value:.1}"),
        100.0..1_000.0 => format!("{value:.0}"),
        _ => {
            let step = 10_f64.powf(value.log10().floor() - 2.0);
            indicatif::HumanCount(((value / step).round() * step) as u64).to_string()
        }
    }
}

/// Infers the unit of a result field from the suffix of the field's name.
pub(super) fn unit(field: &str) -> &'static str {
    let units = [
        ("_per_s", "/s"),
        ("_us", " µs"),
        ("_ms", " ms"),
        ("_kib", " KiB"),
        ("_mib", " MiB"),
    ];
    units
        .into_iter()
        .find(|(suffix, _)| field.ends_with(suffix))
        .map_or("", |(_, unit)| unit)
}

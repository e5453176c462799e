use super::*;

#[test]
fn a_small_file_cannot_unfold_without_a_limit() {
    let vms = |each: &str| String::from_iter((0..40).map(|n| format!("  v{n}: {{count: 100{each}}}\n")));
    let (long, many) = ("x".repeat(1000), ["a"; 5000].join(","));
    let nested = (0..40).fold(format!("[{many}]"), |inner, _| format!("{{{long}: {inner}}}"));
    for text in [
        format!("defaults: {{notes: {}}}\nvms:\n{}", long.repeat(30), vms("")),
        format!("vms:\n  a: {{count: 100}}\n  b: {{count: 3, depends_on: [{many}]}}"),
        format!("vms: {{a: {{labels: {nested}}}}}"),
        format!("vms:\n{}{}", vms(""), vms("").replace("  v", "  w")),
    ] {
        let mut source = ParsedFiles::new(Some("a".to_owned()));
        source.add_file("a.yaml".into(), &text, &|_| Ok(String::new()));
        assert_eq!(parse_environment(source).unwrap_err()[0].problem, TOO_LARGE);
    }
}

#[test]
fn no_file_takes_much_longer_than_a_list_of_its_size() {
    const COUNT: usize = 20_000;
    let time = |text: &str| {
        let began = std::time::Instant::now();
        let mut source = ParsedFiles::new(Some("a".to_owned()));
        source.add_file("a.yaml".into(), text, &|_| Ok(String::new()));
        drop(parse_environment(source));
        began.elapsed()
    };
    // Quoted, because other words are slow to read, and that would hide the rest.
    let names = Vec::from_iter((0..COUNT).map(|number| format!("'n{number}'"))).join(",");
    let list = format!("x-a: [{}]", ["''"; 8 * COUNT].join(","));
    for (what, text) in [
        ("merge keys", format!("x-a: &a {{{names}}}\nx-b: {{<<: [*a, *a]}}")),
        ("a section", format!("vms: {{{names}}}")),
        (
            "labels",
            format!("defaults: {{labels: &a {{{names}}}}}\nvms: {{a: {{labels: *a}}}}"),
        ),
        (
            "overrides",
            format!(
                "defaults: {{notes: [{names}]}}\nvms: {{{}}}",
                names.replacen(',', ": {notes: a},", 4000)
            ),
        ),
    ] {
        let took = time(&text);
        let usual = time(&list);
        assert!(took < 20 * usual, "{what}: {took:?}, and a list takes {usual:?}");
    }
}

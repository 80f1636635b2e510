use crate::{ErrorKind, Kind, MAX_BYTES, MAX_DEPTH, Object, Position, parse};

/// Prints a tree on one line.
fn outline(object: &Object) -> String {
    fn value(kind: &Kind) -> String {
        match kind {
            Kind::Bool(value) => value.to_string(),
            Kind::Int(value) => value.to_string(),
            Kind::Float(value) => format!("{value:?}"),
            Kind::String(text) => format!("<{text}>"),
            Kind::List(list) => {
                format!("[{}]", list.iter().map(|element| value(&element.kind)).collect::<Vec<_>>().join(" "))
            }
            Kind::Object(object) => format!("{{{}}}", outline(object)),
        }
    }
    let items = object.items.iter().map(|item| {
        let labels: String = item.labels.iter().map(|label| format!("/{}", label.name)).collect();
        format!("{}{labels}{}{}", item.key.name, if item.assigned { "=" } else { "" }, value(&item.value.kind))
    });
    items.collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn check(text: &str, expected: &str) {
    assert_eq!(parse(text).map(|object| outline(&object)).as_deref(), Ok(expected));
}

#[track_caller]
fn check_error(text: &str, expected: &str) {
    let error = parse(text).expect_err(text);
    assert_eq!(format!("{}:{}: {error}", error.position.line, error.position.column), expected);
}

#[test]
fn keys_may_be_quoted_dotted_repeated_and_on_one_line() {
    check("", "");
    check(r#""a b" = 1, c.d-e = true c.d-e = false,"#, "a b=1 c.d-e=true c.d-e=false");
    check("a \"x\" y\n{ b = {} }\n\"c\" {}", "a/x/y{b={}} c{}");
    check("a = [1, [\"b\"], { c = 2 },, ]", "a=[1 [<b>] {c=2}]");
    check("\u{feff}# one\r\n// two\r\na /* three\n*/ = 1 # four", "a=1");
}

#[test]
fn numbers_are_decimal_octal_hexadecimal_or_floating() {
    check(
        "a = [0, -7, 0644, 0x1F, 1.5, .5, -1e3, -9223372036854775808]",
        "a=[0 -7 420 31 1.5 0.5 -1000.0 -9223372036854775808]",
    );
    for number in ["09", "10s", "1.2.3", "-", "0x", "0x+1", "9223372036854775808", "1e999", "-inf"] {
        assert_eq!(
            parse(&format!("a = {number}")).map_err(|error| error.kind),
            Err(ErrorKind::InvalidNumber),
            "{number}"
        );
    }
}

#[test]
fn escapes_are_decoded_except_in_references() {
    check(r#"a = "\"\\\t\101\xc3\xa9\u00e9\U0001F600""#, "a=<\"\\\tAéé😀>");
    check(r#"a = "${f("x\n", {y})} $${z} %{if}""#, r#"a=<${f("x\n", {y})} $${z} %{if}>"#);
}

#[test]
fn heredocs_lose_the_indentation_of_their_marker_only_if_every_line_has_it() {
    check("a = <<EOF\n  ${x}\\n\n  EOF\nb = 1", "a=<  ${x}\\n\n  > b=1");
    check("a = <<-EOF\r\n    x\r\n  y\r\n  EOF\r\n", "a=<  x\ny\n>");
    check("a = <<-EOF\n  x\n y\n  EOF\n", "a=<  x\n y\n>");
    check("a = [<<A\nNOT A\nA\n, <<B\nB\n]", "a=[<NOT A\n> <>]");
}

#[test]
fn positions_count_lines_and_characters() {
    let file = parse("a = 1\n\"é\" = 2").expect("valid");
    assert_eq!(file.all("é").next().map(|item| item.value.position), Some(Position { offset: 13, line: 2, column: 7 }));
}

#[test]
fn errors_say_where_and_what_without_quoting_values() {
    check_error("a {\n  b = 1\n", "3:1: expected a key or `}`, found the end of the file");
    check_error(
        "a = secret",
        "1:5: expected a quoted string, a number, a boolean, a list or an object, found an unquoted word",
    );
    check_error("a \"b\" = 1", "1:7: expected `{` after the labels of a block, found `=`");
    check_error("a = [1 2]", "1:8: expected `,` or `]`, found a number");
    check_error("a = 1 }", "1:7: expected a key, found `}`");
    check_error("a: 1", "1:2: unexpected character ':'");
    check_error("a = \"b\nc\"", "1:5: unterminated string; end it with `\"`");
    check_error("a = \"${b\"", "1:5: unterminated `${`; end it with `}`");
    check_error("a = <<EOF\nb\n", "1:5: unterminated heredoc; end it with `EOF`");
    check_error("/* a", "1:1: unterminated comment; end it with `*/`");
    check_error(r#"a = "\d""#, "1:5: invalid escape sequence; write a backslash as `\\\\`");
    check_error(r#"a = "\xff""#, "1:5: escape sequences in this string are not valid UTF-8");
}

#[test]
fn depth_and_size_are_bounded() {
    let kind = |text: String| parse(&text).map(drop).map_err(|error| error.kind);
    assert_eq!(kind("a {".repeat(MAX_DEPTH) + &"}".repeat(MAX_DEPTH)), Ok(()));
    assert_eq!(kind("a {".repeat(100_000)), Err(ErrorKind::TooDeep));
    assert_eq!(kind(format!("a = {}", "[".repeat(100_000))), Err(ErrorKind::TooDeep));
    assert_eq!(kind("a ".repeat(100_000) + "{}"), Err(ErrorKind::TooDeep));
    assert_eq!(kind(" ".repeat(MAX_BYTES + 1)), Err(ErrorKind::TooLarge));
}

#[test]
fn a_file_cut_anywhere_is_read_or_refused_at_a_position_within_it() {
    let text = "é \"ü\" { a = [\"${x{}}\\u00e9\\101\", -0x1f, 1.5e3] /* ö */ b = <<-É\n\u{a0}x\n\u{a0}É\n}";
    parse(text).expect("valid");
    for (cut, _) in text.char_indices() {
        for part in [&text[..cut], &text[cut..]] {
            assert!(parse(part).err().is_none_or(|error| part.is_char_boundary(error.position.offset)), "{part}");
        }
    }
}

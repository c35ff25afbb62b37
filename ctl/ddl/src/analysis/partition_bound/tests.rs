use super::*;

fn expr(sql: &str) -> Expr {
    Expr {
        sql: sql.to_owned(),
        ..Expr::default()
    }
}

#[test]
fn builds_conditions_for_rows_inside_and_outside_bound() {
    for (bound, within, outside) in [
        (
            "FOR VALUES FROM (0) TO (10)",
            "\"K\" IS NOT NULL AND \"K\" >= 0 AND \"K\" < 10",
            "\"K\" IS NULL OR \"K\" < 0 OR \"K\" >= 10",
        ),
        (
            "FOR VALUES FROM (MINVALUE) TO ('a) to (b')",
            "\"K\" IS NOT NULL AND \"K\" < 'a) to (b'",
            "\"K\" IS NULL OR \"K\" >= 'a) to (b'",
        ),
        (
            "FOR VALUES IN (1, NULL)",
            "\"K\" IS NULL OR \"K\" IN (1)",
            "\"K\" IS NOT NULL AND \"K\" NOT IN (1)",
        ),
    ] {
        let rows = BoundConditions::from_bound(bound, "K").expect(bound);
        assert_eq!((rows.within.as_str(), rows.outside.as_str()), (within, outside));
    }
    for bound in [
        "DEFAULT",
        "FOR VALUES WITH (MODULUS 4, REMAINDER 1)",
        "FOR VALUES FROM (1, 2) TO (3, 4)",
    ] {
        assert_eq!(BoundConditions::from_bound(bound, "k"), None, "{bound}");
    }
    assert!(same_condition(
        "((d IS NULL) OR (d < '2024-01-01'::date))",
        "d IS NULL OR d < '2024-01-01'"
    ));
    assert!(!same_condition("k IS NULL OR k < 1", "k IS NULL OR k < 2"));
}

#[test]
fn detects_implied_and_excluded_bounds() {
    let tens = "FOR VALUES FROM (0) TO (10)";
    let may = "FOR VALUES FROM ('2024-05-01') TO ('2024-06-01')";
    let list = "FOR VALUES IN ('a', 'b')";
    // Each case has a bound, a CHECK condition, and whether the condition implies and excludes the bound.
    for (bound, check, implied, excluded) in [
        (tens, "k IS NOT NULL AND k >= 0 AND k < 10", true, false),
        (tens, "((k IS NOT NULL) AND ((k >= 3) AND (k <= 9)))", true, false),
        (tens, "k IS NOT NULL AND k BETWEEN 0 AND 9", true, false),
        (tens, "k IS NOT NULL AND k IN (0, 9)", true, false),
        (tens, "k >= 0 AND k < 10", false, false),
        (tens, "k IS NOT NULL AND k >= 0 AND k <= 10", false, false),
        (tens, "k IS NOT NULL AND k > 0", false, false),
        (tens, "k IS NOT NULL AND (k >= 0 OR k < 10)", false, false),
        (tens, "k IS NOT NULL AND k + 0 >= 0 AND k < 10", false, false),
        (tens, "k < 0 AND a OR b", false, false),
        (tens, "k < 0", false, true),
        (tens, "k >= 10", false, true),
        (tens, "k <= 0", false, false),
        (tens, "k = 10", false, false),
        (
            may,
            "k IS NOT NULL AND k >= '2024-05-01'::date AND k < '2024-06-01'::date",
            true,
            false,
        ),
        (
            may,
            "k IS NOT NULL AND k >= DATE '2024-05-02' AND k < '2024-05-09'",
            true,
            false,
        ),
        (
            may,
            "k IS NOT NULL AND k >= '2024-05-01'::timestamptz AND k < '2024-06-01'::timestamptz",
            false,
            false,
        ),
        (may, "k >= '2024-06-01'", false, true),
        (may, "k < 'may'", false, false),
        (list, "k IS NOT NULL AND k = 'a'", true, false),
        (list, "k IS NOT NULL AND k IN ('b', 'a')", true, false),
        (list, "k IS NOT NULL AND k IN ('b', 'c')", false, false),
        (
            "FOR VALUES FROM (MINVALUE) TO (10)",
            "k IS NOT NULL AND k < 10",
            true,
            false,
        ),
        (
            "FOR VALUES FROM (-5) TO (MAXVALUE)",
            "k IS NOT NULL AND k > -5",
            true,
            false,
        ),
    ] {
        let parsed = Bound::parse(bound).expect(bound);
        let ty = TypeName {
            base: if bound == may {
                "date"
            } else if bound == list {
                "text"
            } else {
                "int4"
            }
            .to_owned(),
            mods: Vec::new(),
            array: false,
            sql: String::new(),
        };
        let checks = [&expr(check)];
        assert_eq!(
            parsed.is_implied("k", Some(&ty), false, &checks),
            implied,
            "{bound}: {check}"
        );
        assert_eq!(
            parsed.is_excluded("k", Some(&ty), &checks),
            excluded,
            "{bound}: {check}"
        );
    }
    for bound in [
        "DEFAULT",
        "FOR VALUES WITH (MODULUS 4, REMAINDER 1)",
        "FOR VALUES FROM (1, 2) TO (3, 4)",
        "FOR VALUES IN (lower('A'))",
    ] {
        assert_eq!(Bound::parse(bound), None, "{bound}");
    }
}

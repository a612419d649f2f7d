//! Statements of SurrealDB, with its own defaults: async commit and one-phase commit.

use surrealdb::Surreal;
use surrealdb::engine::local::{Db, TiKv};
use surrealdb::types::Value;

const ACCOUNTS: usize = 40;
const OPENING_BALANCE: usize = 1_000;

/// Sessions at the same time, and the transfers of each.
const TELLERS: usize = 8;
const TRANSFERS: usize = 40;

/// How often a transfer may meet another one before the test fails.
const ATTEMPTS: usize = 100;

/// Statements, each with what its last part returns, as JSON.
const STATEMENTS: &[(&str, &str)] = &[
    (
        "DEFINE TABLE person SCHEMAFULL; DEFINE FIELD name ON person TYPE string;
         DEFINE FIELD age ON person TYPE int; DEFINE INDEX names ON person FIELDS name UNIQUE",
        "null",
    ),
    ("CREATE person:ada SET name = 'Ada', age = 36 RETURN VALUE name", r#"["Ada"]"#),
    (
        "INSERT INTO person [{ id: 'bo', name: 'Bo', age: 7 }, { id: 'cy', name: 'Cy', age: 60 }]
         RETURN VALUE age",
        "[7,60]",
    ),
    ("SELECT VALUE age FROM person WHERE name = 'Bo'", "[7]"),
    ("UPDATE person SET age += 1 WHERE age < 50 RETURN VALUE age", "[37,8]"),
    ("UPSERT person:di SET name = 'Di', age = 20 RETURN VALUE age", "[20]"),
    ("(SELECT id, name FROM person ORDER BY id DESC LIMIT 2).name", r#"["Di","Cy"]"#),
    ("RELATE person:ada->knows->person:bo; RETURN person:ada->knows->person.name", r#"["Bo"]"#),
    ("DELETE person:cy; SELECT count() FROM person GROUP ALL", r#"[{"count":3}]"#),
    (
        "FOR $n IN 0..1500 { CREATE type::record('line', $n) SET n = $n, text = 'x'.repeat(1500) };
         RETURN math::sum(SELECT VALUE n FROM line)",
        "1124250",
    ),
    ("DEFINE INDEX ns ON line FIELDS n; SELECT VALUE n FROM line WHERE n > 1497", "[1498,1499]"),
    ("REMOVE TABLE line; DEFINE TABLE line; SELECT * FROM line", "[]"),
];

/// Statements that fail, each with a part of its error. They change nothing.
const REFUSED: &[(&str, &str)] = &[
    ("CREATE person:ada SET name = 'Other', age = 1", "already exists"),
    ("CREATE person:eve SET name = 'Ada', age = 1", "already contains"),
    ("BEGIN; DELETE person; THROW 'second thoughts'; COMMIT", "second thoughts"),
];

async fn connect(placement: &str) -> Surreal<Db> {
    let db = Surreal::new::<TiKv>(placement).await.expect("SurrealDB opens its store");
    db.use_ns("esker").use_db("test").await.expect("a database is chosen");
    db
}

/// What the last statement returns, as JSON; or the errors of all.
async fn ask(db: &Surreal<Db>, statements: &str) -> Result<String, String> {
    let mut results = db.query(statements).await.map_err(|error| error.to_string())?;
    let count = results.num_statements();
    let errors: Vec<_> = results.take_errors().values().map(ToString::to_string).collect();
    if !errors.is_empty() {
        return Err(errors.join("; "));
    }
    let last: Value = results.take(count - 1).expect("it did not fail");
    Ok(last.into_json_value().to_string())
}

async fn demand(db: &Surreal<Db>, statements: &str, wanted: &str) {
    assert_eq!(ask(db, statements).await.as_deref(), Ok(wanted), "{statements}");
}

async fn check_table(db: &Surreal<Db>) {
    let wanted = r#"[["Ada",37],["Bo",8],["Di",20]]"#;
    demand(db, "SELECT VALUE [name, age] FROM person", wanted).await;
}

pub async fn statements(placement: &str) {
    let db = connect(placement).await;
    for (statements, wanted) in STATEMENTS {
        demand(&db, statements, wanted).await;
    }
    for (statements, wanted) in REFUSED {
        let error = ask(&db, statements).await.expect_err(statements);
        assert!(error.contains(wanted), "{statements}: {error}");
    }
    check_table(&db).await;
    println!("{} kinds of statements behave as they should", STATEMENTS.len() + REFUSED.len());
}

/// From which account the transfer of this number takes, to which it gives, and how much.
fn transfer(number: usize) -> (usize, usize, usize) {
    let from = number * 7 % ACCOUNTS;
    (from, (from + 1 + number % (ACCOUNTS - 1)) % ACCOUNTS, 1 + number % 23)
}

/// Returns how often its transfers met others.
async fn teller(db: Surreal<Db>, teller: usize) -> usize {
    let mut met = 0;
    for number in teller * TRANSFERS..(teller + 1) * TRANSFERS {
        let (from, to, amount) = transfer(number);
        let statements = format!(
            "BEGIN; UPDATE account:{from} SET balance -= {amount};
             UPDATE account:{to} SET balance += {amount}; CREATE receipt:{number}; COMMIT"
        );
        let before = met;
        while let Err(error) = ask(&db, &statements).await {
            let is_contention = ["can be retried", "Failed to resolve lock"];
            assert!(is_contention.iter().any(|text| error.contains(text)), "{number}: {error}");
            met += 1;
            assert!(met - before < ATTEMPTS, "{number}: {error}");
        }
    }
    met
}

/// Every transfer happened once.
async fn check_accounts(db: &Surreal<Db>) {
    let mut balances = [OPENING_BALANCE; ACCOUNTS];
    for (from, to, amount) in (0..TELLERS * TRANSFERS).map(transfer) {
        balances[from] -= amount;
        balances[to] += amount;
    }
    let balances = format!("{balances:?}").replace(' ', "");
    demand(db, "SELECT VALUE balance FROM account", &balances).await;
    demand(db, "RETURN count(SELECT * FROM receipt)", &(TELLERS * TRANSFERS).to_string()).await;
}

pub async fn concurrent(placement: &str) {
    let db = connect(placement).await;
    let open = format!(
        "DEFINE TABLE receipt; FOR $n IN 0..{ACCOUNTS} {{
             CREATE type::record('account', $n) SET balance = {OPENING_BALANCE}
         }}"
    );
    demand(&db, &open, "null").await;
    let tellers: Vec<_> = (0..TELLERS).map(|at| tokio::spawn(teller(db.clone(), at))).collect();
    let mut audits = 0;
    while !tellers.iter().all(|teller| teller.is_finished()) {
        match ask(&db, "RETURN math::sum(SELECT VALUE balance FROM account)").await {
            Ok(sum) => {
                assert_eq!(sum, (ACCOUNTS * OPENING_BALANCE).to_string());
                audits += 1;
            }
            Err(error) => assert!(error.contains("Failed to resolve lock"), "{error}"),
        }
    }
    let mut met = 0;
    for teller in tellers {
        met += teller.await.expect("no teller fails");
    }
    assert!(audits > 0 && met > 0, "{audits} audits, {met} conflicts");
    check_accounts(&db).await;
    println!("{} transfers, {met} conflicts, {audits} audits: all is there", TELLERS * TRANSFERS);
}

/// What the other steps wrote is there, and more can be written.
pub async fn reread(placement: &str) {
    let db = connect(placement).await;
    check_table(&db).await;
    check_accounts(&db).await;
    demand(&db, "CREATE person:fay SET name = 'Fay', age = 3 RETURN VALUE age", "[3]").await;
    println!("all is there after the restart");
}

// What the service of `examples/recipes/wallet.rs` has of its own, in axum and in actix-web.

const TABLES: &str = "
    create table charges (id bigserial primary key, amount int8 not null);
    create table payments (id bigserial primary key, customer int8, reference text not null unique);
    create table wallets (customer int8 primary key, cents int8 not null);
    create table payouts (reference text primary key, customer int8, cents int8, has_failed bool default false)";

#[derive(Clone)]
struct AppState {
    pool: PgPool,
    gateway: Gateway,
}

struct User {
    id: i64,
}

#[derive(Serialize, Deserialize)]
struct Transfer(i64);

#[derive(Serialize, Deserialize)]
struct Order {
    email: String,
    cents: i64,
}

#[derive(Serialize, Deserialize)]
struct Payment(i64);

/// An error type from before the layer. It has no variant for the layer's errors.
#[derive(Debug)]
pub enum ApiError {
    LowBalance,
    Forbidden,
    BadRequest(String),
    /// The status and the message of the gateway's response.
    Gateway(u16, String),
    Timeout,
    Database(sqlx::Error),
}

impl From<sqlx::Error> for ApiError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

async fn move_money(tx: &mut PgConnection, _: &User, cents: i64) -> Result<Transfer, ApiError> {
    let insert = sqlx::query_scalar("insert into charges (amount) values ($1) returning id");
    let id = insert.bind(cents).fetch_one(tx).await?;
    match cents {
        ..0 => Err(ApiError::Forbidden),
        1000.. => Err(ApiError::LowBalance),
        _ => Ok(Transfer(id)),
    }
}

async fn insert_payment(tx: &mut PgConnection, user: i64, reference: &str) -> Result<Payment, ApiError> {
    let insert = "insert into payments (customer, reference) values ($1, $2)
        on conflict (reference) do update set reference = excluded.reference returning id";
    Ok(Payment(sqlx::query_scalar(insert).bind(user).bind(reference).fetch_one(tx).await?))
}

async fn count_payments(pool: &PgPool, reference: &str) -> i64 {
    let count = sqlx::query_scalar("select count(*) from payments where reference = $1");
    count.bind(reference).fetch_one(pool).await.unwrap()
}

async fn debit_wallet(tx: &mut PgConnection, user: i64, cents: i64) -> Result<String, ApiError> {
    let debit = "
        with debited as (update wallets set cents = cents - $2 where customer = $1 and cents >= $2 returning customer)
        insert into payouts select gen_random_uuid(), customer, $2 from debited returning reference";
    sqlx::query_scalar(debit).bind(user).bind(cents).fetch_optional(tx).await?.ok_or(ApiError::LowBalance)
}

async fn credit_wallet(tx: &mut PgConnection, reference: &str) -> Result<(), ApiError> {
    let credit = "
        with failed as (update payouts set has_failed = true where reference = $1 and not has_failed returning *)
        update wallets set cents = wallets.cents + failed.cents from failed where wallets.customer = failed.customer";
    sqlx::query(credit).bind(reference).execute(tx).await?;
    Ok(())
}

/// Creates a customer whose wallet holds 100 cents.
async fn new_customer(pool: &PgPool) -> i64 {
    let insert = "insert into wallets select coalesce(max(customer), 0) + 1, 100 from wallets returning customer";
    sqlx::query_scalar(insert).fetch_one(pool).await.unwrap()
}

/// Returns a customer's balance, and the cents that the gateway has sent to that customer.
async fn balance_and_sent(pool: &PgPool, gateway: &Gateway, customer: i64) -> (i64, i64) {
    let balance = sqlx::query_scalar("select cents from wallets where customer = $1").bind(customer);
    (balance.fetch_one(pool).await.unwrap(), gateway.sent_to(&email(customer)))
}

fn email(customer: i64) -> String {
    format!("{customer}@example.com")
}

/// Returns the body of a request for a whole wallet.
fn payout(customer: i64) -> String {
    json!({ "email": email(customer), "cents": 100 }).to_string()
}

create table if not exists tokens (token text primary key, user_id bigint not null, expires timestamptz not null);
-- An order's ID is random. A serial ID could return after a restore or in another shop, and repeat a step key.
create table if not exists orders (
    id text primary key default md5(random()::text || clock_timestamp()), user_id bigint not null, cents bigint not null
);
-- An order is paid in rounds. The next one may begin only after a payment has definitely failed.
create table if not exists payments (
    order_id text, round bigint, intent text, status text not null, primary key (order_id, round)
);
create table if not exists shipments (order_id text primary key);
-- The intents whose client secret a browser may have. They can be paid until they are canceled.
create table if not exists challenges (intent text primary key);
-- Distinguishes this shop's payments from those of other shops with the same account at the gateway.
create table if not exists shop as select md5(random()::text || clock_timestamp()) as id;

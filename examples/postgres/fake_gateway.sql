create schema if not exists gateway;
create table if not exists gateway.intents (
    id text primary key, status text not null, amount bigint not null, metadata jsonb not null,
    created bigint not null default floor(extract(epoch from now()))
);
create table if not exists gateway.keys (
    key text primary key, fields text not null, status int not null, body text not null,
    created timestamptz not null default now()
);
-- The deliveries that no 2xx has acknowledged yet. They are due at random times, so they overtake each other.
create table if not exists gateway.events (
    delivery bigserial primary key, body jsonb not null,
    due timestamptz not null default now() + random() * interval '2 s'
);
-- Insert a row to have each call rejected before its key is looked at.
create table if not exists gateway.rejections (status smallint not null, message text not null);

"""Charges a card and refunds it with Stripe's SDK, and prints the two IDs. It then pays with a declined card.

usage: payments.py URL SECRET_KEY
"""

import sys

import stripe

url, secret_key = sys.argv[1:]
client = stripe.StripeClient(
    secret_key, base_addresses={"api": url}, max_network_retries=0
)


def charge(key: str, card: str) -> str:
    intent = client.v1.payment_intents.create(
        {
            "amount": 1999,
            "currency": "usd",
            "payment_method": card,
            "confirm": True,
            "allowed_payment_method_types": ["card"],
            "error_on_requires_action": True,
            "metadata": {"key": key},
        },
        {"idempotency_key": key},
    )
    return intent.id


paid = charge("charge-key", "visa")
refund = client.v1.refunds.create(
    {"payment_intent": paid, "metadata": {"key": "refund-key"}},
    {"idempotency_key": "refund-key"},
)
print(paid, refund.id)
try:
    charge("declined-key", "declined")
except stripe.CardError as error:
    print(error.code)

"""The topics of the shop, and their records as JSON.

Readers ignore unknown fields, and a new field gets a default. So versions can be mixed.
"""

from pydantic import AwareDatetime, BaseModel, Field

ORDERS = "orders"
CLICKS = "clicks"
INVOICES = "invoices"
INVALID_ORDERS = "invalid-orders"
TOPICS = [ORDERS, CLICKS, INVOICES, INVALID_ORDERS]


class Order(BaseModel):
    id: str = Field(pattern=r"^[A-Za-z0-9-]{1,64}$")  # The caller chooses it.
    customer: str = Field(min_length=1, max_length=200)
    cents: int = Field(gt=0)
    currency: str = Field(default="EUR", pattern=r"^[A-Z]{3}$")  # Older orders lack it.


class Click(BaseModel):
    id: str = Field(max_length=64)
    page: str = Field(max_length=2000)
    at: AwareDatetime


class Invoice(BaseModel):
    order: str
    customer: str
    net_cents: int
    tax_cents: int
    currency: str

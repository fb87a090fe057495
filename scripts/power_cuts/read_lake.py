"""Prints the orders in the tables of both sinks, as JSON. It runs in the cluster's directory."""

import json

from deltalake import DeltaTable
from pyiceberg.catalog import load_catalog

COLUMNS = ["id", "customer", "cents", "currency"]

catalog = load_catalog("raftlog", uri="sqlite:///warehouse/catalog.db")
tables = {
    "the Delta table": DeltaTable("lake/orders").to_pyarrow_table(),
    "the Iceberg table": catalog.load_table("default.orders").scan().to_arrow(),
}
print(json.dumps({name: table.select(COLUMNS).to_pylist() for name, table in tables.items()}))

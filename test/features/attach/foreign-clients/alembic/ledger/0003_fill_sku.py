import sqlalchemy as sa
from alembic import op

revision = "0003_fill_sku"
down_revision = "0002_add_sku"


def upgrade():
    op.execute(sa.text("update stock_product set price = price * 100, sku = 'P' || id"))

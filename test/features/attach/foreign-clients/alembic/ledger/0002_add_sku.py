import sqlalchemy as sa
from alembic import op

revision = "0002_add_sku"
down_revision = "0001_initial"


def upgrade():
    op.add_column("stock_product", sa.Column("sku", sa.Text))
    op.alter_column("stock_product", "id", type_=sa.BigInteger)

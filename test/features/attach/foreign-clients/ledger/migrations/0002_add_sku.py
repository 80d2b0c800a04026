from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("ledger", "0001_initial")]
    operations = [
        migrations.AddField("Product", "sku", models.TextField(null=True)),
        migrations.AlterField("Product", "id", models.BigIntegerField(primary_key=True)),
    ]

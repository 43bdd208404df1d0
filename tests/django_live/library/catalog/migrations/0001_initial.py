from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    dependencies = (migrations.swappable_dependency(settings.AUTH_USER_MODEL),)
    operations = (
        migrations.CreateModel(
            "BookInstance",
            [
                (
                    "id",
                    models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False),
                ),
                ("title", models.CharField(max_length=100, unique=True)),
                (
                    "borrower",
                    models.ForeignKey(settings.AUTH_USER_MODEL, models.SET_NULL, null=True),
                ),
            ],
        ),
    )
